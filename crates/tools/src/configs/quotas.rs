//! Quotas of users, clients and IP addresses. `kafka-configs` manages them although they use separate APIs.

use security::scram::{Mechanism, NAME_WARNING, is_name_portable};

use crate::client::Client;
use crate::client::quotas::{Entity, Filter, Quota, QuotaEntry};
use crate::java::{self, hash_order, hash_order_by, string_hash};
use crate::jopt::Parsed;
use crate::terminal::Terminal;

use super::options::{Entities, check_name, parse_additions};
use super::scram::{self, credential};
use super::{Failure, text};

const OF_CLIENTS: &[&str] =
    &["producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate"];
const OF_ADDRESSES: &[&str] = &["connection_creation_rate"];

/// Maps a command-line entity type to the protocol's name.
fn kind(plural: &str) -> &'static str {
    match plural {
        "users" => "user",
        "clients" => "client-id",
        _ => "ip",
    }
}

/// Builds the filter from the command line. A type without a name matches all its entities.
fn filter(entities: &Entities) -> Result<Vec<Filter>, Failure> {
    if entities.names.len() > entities.kinds.len() {
        return Err(Failure::Message("More entity names specified than entity types".to_owned()));
    }
    let named = |(i, plural): (usize, &String)| match entities.names.get(i) {
        None => Filter::any(kind(plural)),
        Some(name) => Filter::one(kind(plural), Some(name.clone()).filter(|name| !name.is_empty())),
    };
    Ok(entities.kinds.iter().enumerate().map(named).collect())
}

pub fn describe(entities: &Entities, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let mut entries = client.describe_quotas(&filter(entities)?)?;
    hash_order_by(&mut entries, |entry| entity_hash(&entry.entity), true);
    for entry in entries {
        terminal.row(line(entry));
    }
    // SCRAM credentials are shown only for plain user entities, and the default user has none.
    let is_users = !entities.kinds.iter().any(|kind| ["clients", "ips"].contains(&kind.as_str()));
    if is_users && !entities.names.iter().any(String::is_empty) {
        scram::describe(entities, client, terminal)?;
    }
    Ok(())
}

/// `ClientQuotaEntity.hashCode`: of a map of strings, one of which may be null.
fn entity_hash(entity: &[Entity]) -> u32 {
    let parts = entity.iter().map(|(kind, name)| string_hash(kind) ^ name.as_deref().map_or(0, string_hash));
    parts.fold(31, u32::wrapping_add)
}

fn line(mut entry: QuotaEntry) -> String {
    let part = |kind: &str, shown: &str| {
        let (_, name) = entry.entity.iter().find(|(k, _)| k == kind)?;
        Some(name.as_ref().map_or_else(|| format!("the default {shown}"), |name| format!("{shown} '{name}'")))
    };
    let parts = [("user", "user-principal"), ("client-id", "client-id"), ("ip", "ip")];
    let parts: Vec<String> = parts.iter().filter_map(|(kind, shown)| part(kind, shown)).collect();
    hash_order(&mut entry.values, |(key, _)| key, true);
    let value = |(key, value): &(String, f64)| format!("{key}={}", metadata::config::double_to_string(*value));
    let values: Vec<String> = entry.values.iter().map(value).collect();
    format!("Quota configs for {} are {}", parts.join(", "), values.join(", "))
}

pub fn alter(
    parsed: &Parsed,
    entities: &Entities,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let (set, delete) = changes(parsed)?;
    let plural = &entities.kinds[0];
    let is_user = plural == "users" && entities.kinds.len() == 1;
    check_names(plural, is_user, &set, &delete).map_err(Failure::Message)?;
    let (scram_set, set): (Vec<_>, Vec<_>) = set.into_iter().partition(|(key, _)| is_scram(key));
    let (scram_delete, delete): (Vec<_>, Vec<_>) = delete.into_iter().partition(|key| is_scram(key));
    if scram_set.is_empty() && scram_delete.is_empty() {
        alter_quotas(entities, client, set, delete)?;
    } else if entities.names.iter().any(String::is_empty) {
        let why = "The use of --entity-default or --user-defaults is not allowed with User SCRAM Credentials using \
                   --bootstrap-server.";
        return Err(Failure::Message(why.to_owned()));
    } else if !set.is_empty() || !delete.is_empty() {
        let why = "Cannot alter both quota and SCRAM credential configs simultaneously for 'users' using \
                   --bootstrap-server.";
        return Err(Failure::Message(why.to_owned()));
    } else {
        let delete: Vec<Mechanism> = scram_delete.iter().filter_map(|name| Mechanism::of_name(name)).collect();
        let named = scram_set.iter().filter_map(|(name, text)| Some((Mechanism::of_name(name)?, text)));
        let set = named.map(|(mechanism, text)| credential(mechanism, text)).collect::<Result<Vec<_>, _>>();
        client.alter_scram(&entities.names[0], &delete, &set.map_err(Failure::Message)?)?;
        if !scram_set.is_empty() && !is_name_portable(&entities.names[0]) {
            terminal.error(format_args!("Warning: {NAME_WARNING}."));
        }
    }
    match entities.names[0].as_str() {
        "" => terminal.row(format_args!("Completed updating default config for {plural} in the cluster.")),
        name => terminal.row(format_args!("Completed updating config for {} {name}.", super::singular(plural))),
    }
    Ok(())
}

fn is_scram(key: &str) -> bool {
    Mechanism::of_name(key).is_some()
}

/// Checks that all keys are valid for this entity type.
fn check_names(plural: &str, is_user: bool, set: &[(String, String)], delete: &[String]) -> Result<(), String> {
    let is_known = |key: &&String| match plural {
        "ips" => OF_ADDRESSES.contains(&key.as_str()),
        _ => OF_CLIENTS.contains(&key.as_str()) || is_user && is_scram(key),
    };
    let set: Vec<&str> = set.iter().map(|(key, _)| key).filter(|key| !is_known(key)).map(String::as_str).collect();
    let delete: Vec<&str> = delete.iter().filter(|key| !is_known(key)).map(String::as_str).collect();
    let unexpected = "using --bootstrap-server. Unexpected config names:";
    if plural == "ips" {
        let all = [set, delete].concat();
        return match all.is_empty() {
            true => Ok(()),
            false => {
                Err(format!("Only connection quota configs can be added for 'ips' {unexpected} {}", all.join(", ")))
            }
        };
    }
    let (about, of) = match is_user {
        true => ("Only quota and SCRAM credential configs", "users"),
        false => ("Only quota configs", "clients"),
    };
    for (verb, names) in [("added", set), ("deleted", delete)] {
        if !names.is_empty() {
            return Err(format!("{about} can be {verb} for '{of}' {unexpected} {}", names.join(",")));
        }
    }
    Ok(())
}

fn alter_quotas(
    entities: &Entities,
    client: &mut Client,
    set: Vec<(String, String)>,
    delete: Vec<String>,
) -> Result<(), Failure> {
    let wrong = |message: String| Err(Failure::Message(message));
    if entities.kinds.len() != entities.names.len() {
        return wrong("Exactly one entity name must be specified for every entity type".to_owned());
    }
    let old = client.describe_quotas(&filter(entities)?)?.into_iter().next().map(|entry| entry.values);
    let is_set = |key: &&String| old.iter().flatten().any(|(old, _)| old == *key);
    let missing: Vec<String> = delete.iter().filter(|key| !is_set(key)).cloned().collect();
    if !missing.is_empty() {
        return wrong(format!("Invalid config(s): {}", missing.join(",")));
    }
    let mut quotas = Vec::new();
    for (key, value) in set {
        let Ok(number) = value.trim().parse::<f64>() else {
            return wrong(format!("Cannot parse quota configuration value for {key}: {value}"));
        };
        quotas.push(Quota { key, value: Some(number) });
    }
    quotas.extend(delete.into_iter().map(|key| Quota { key, value: None }));
    let named = entities.kinds.iter().zip(&entities.names);
    let entity = named.map(|(plural, name)| (kind(plural).to_owned(), Some(name.clone()).filter(|n| !n.is_empty())));
    Ok(client.alter_quotas(&entity.collect::<Vec<_>>(), &quotas)?)
}

/// Keys to set, with their values, and keys to delete.
type Changes = (Vec<(String, String)>, Vec<String>);

fn changes(parsed: &Parsed) -> Result<Changes, Failure> {
    let mut set: Vec<(String, String)> = match parsed.get("add-config-file").map_err(text)? {
        Some(path) => {
            let props = crate::props::Props::load(path).map_err(Failure::Message)?;
            props.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
        }
        None => Vec::new(),
    };
    for (key, _) in &set {
        check_name(key).map_err(Failure::Message)?;
    }
    if let Some(additions) = parsed.get("add-config").map_err(text)? {
        set.extend(parse_additions(additions).map_err(Failure::Message)?);
    }
    let deletions = parsed.all("delete-config").iter().flat_map(|keys| java::split(keys, ','));
    Ok((set, deletions.map(|key| key.trim().to_owned()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(entity: &[(&str, Option<&str>)], values: &[(&str, f64)]) -> QuotaEntry {
        QuotaEntry {
            entity: entity.iter().map(|(kind, name)| ((*kind).to_owned(), name.map(str::to_owned))).collect(),
            values: values.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect(),
        }
    }

    #[test]
    fn as_recorded() {
        let line_of = |golden: &str, entry: QuotaEntry| {
            let line = line(entry);
            assert!(golden.lines().any(|recorded| recorded == line), "{line}");
        };
        let clients = include_str!("../../tests/golden/configs-describe-clients.txt");
        line_of(clients, entry(&[("client-id", None)], &[("producer_byte_rate", 10_485_760.0)]));
        let users = include_str!("../../tests/golden/configs-describe-users.txt");
        line_of(users, entry(&[("user", Some("alice"))], &[("producer_byte_rate", 1_048_576.0)]));
        let ips = include_str!("../../tests/golden/configs-describe-ips.txt");
        line_of(ips, entry(&[("ip", Some("127.0.0.9"))], &[("connection_creation_rate", 100.0)]));
    }
}
