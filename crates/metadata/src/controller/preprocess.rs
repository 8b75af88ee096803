//! The checks that a broker makes on broker configuration changes before it forwards them to the controller
//! (`ConfigAdminManager.preprocess`). Only the broker knows its own file, directories and addresses.

use std::collections::{BTreeMap, BTreeSet};

use protocol::NodeId;
use protocol::enums::config_resource_type::{BROKER, BROKER_LOGGER};
use protocol::messages::*;

use super::configs::{Change, check_duplicates, incremental_change, repeated};
use crate::config::{self, DynamicConfigs, NodeConfig, Trial};
use crate::image::{ConfigResource, MetadataImage};

/// How the broker handles a request. Resources are identified by their index in the request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Preprocessed {
    /// The rejected resources with their reasons. They are not forwarded.
    pub refused: BTreeMap<usize, String>,
    /// The logger resources, which the broker handles itself. They are not forwarded either.
    pub loggers: Vec<usize>,
    /// This broker's own resource, if the new values must be tested before they are forwarded.
    pub tries: Option<(usize, Trial)>,
}

/// A resource of a request: its type, name and keys.
type Resource<'a> = (i8, &'a str, Vec<&'a str>);

impl Preprocessed {
    /// The values of a client that may not alter the cluster are not looked at.
    pub fn incremental(
        image: &MetadataImage,
        file: &NodeConfig,
        request: &IncrementalAlterConfigsRequest<'_>,
        may_alter: bool,
    ) -> Self {
        let all = &request.resources;
        let resources =
            all.iter().map(|r| (r.resource_type, &*r.resource_name, r.configs.iter().map(|c| &*c.name).collect()));
        let target = ConfigResource::broker(file.node_id);
        let changes = |at: usize| {
            may_alter.then_some(&all[at].configs)?.iter().map(|c| incremental_change(image, &target, c).ok()).collect()
        };
        preprocess(image, file, resources.collect(), &changes, true)
    }

    pub fn whole(image: &MetadataImage, file: &NodeConfig, request: &AlterConfigsRequest<'_>) -> Self {
        let all = &request.resources;
        let resources =
            all.iter().map(|r| (r.resource_type, &*r.resource_name, r.configs.iter().map(|c| &*c.name).collect()));
        let change = |c: &alter_configs_request::AlterableConfig<'_>| {
            c.value.as_deref().map(|value| (c.name.to_string(), Some(value.to_owned())))
        };
        preprocess(image, file, resources.collect(), &|at| all[at].configs.iter().map(change).collect(), false)
    }
}

/// `changes` returns those of a resource, or `None` if they are invalid, which the controller will report.
fn preprocess(
    image: &MetadataImage,
    file: &NodeConfig,
    all: Vec<Resource<'_>>,
    changes: &dyn Fn(usize) -> Option<Vec<Change>>,
    is_incremental: bool,
) -> Preprocessed {
    let duplicates: BTreeSet<(i8, &str)> = repeated(all.iter().map(|(kind, name, ..)| (*kind, *name)).collect());
    let mut out = Preprocessed::default();
    for (at, (kind, name, keys)) in all.into_iter().enumerate() {
        let is_valid = check_duplicates(duplicates.contains(&(kind, name)), keys).is_ok();
        if kind == BROKER_LOGGER && is_incremental && is_valid {
            out.loggers.push(at);
        }
        let Some(changes) = Some(at).filter(|_| kind == BROKER && !name.is_empty() && is_valid).and_then(changes)
        else {
            continue;
        };
        match check_own(image, file, name, changes, is_incremental) {
            Ok(trial) if trial.is_empty() => {}
            Ok(trial) => out.tries = Some((at, trial)),
            Err(why) => drop(out.refused.insert(at, why)),
        }
    }
    out
}

fn check_own(
    image: &MetadataImage,
    file: &NodeConfig,
    name: &str,
    changes: Vec<Change>,
    is_incremental: bool,
) -> Result<Trial, String> {
    match name.parse::<NodeId>() {
        Err(_) => return Err(format!("{name} is not the id of a broker")),
        Ok(id) if id != file.node_id => {
            return Err(format!("this is broker {}; ask broker {name} to change its settings", file.node_id));
        }
        Ok(_) => {}
    }
    let own = image.configs.get(&ConfigResource::broker(file.node_id));
    let mut after = own.filter(|_| is_incremental).cloned().unwrap_or_default();
    let mut keys = Vec::new();
    for (key, value) in changes {
        keys.push(key.clone());
        match value {
            Some(value) => drop(after.insert(key, value)),
            None => drop(after.remove(&key)),
        }
    }
    config::validate_broker_configs(&after, true)?;
    let current = DynamicConfigs::of(image, file.node_id);
    let proposed = DynamicConfigs { broker: Some(&after), ..current };
    file.check_change(current, proposed, &after)?;
    Ok(file.tried_by(current, proposed, &keys))
}
