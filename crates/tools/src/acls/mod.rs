//! `kafka-acls`: adds, removes and lists ACLs.

mod options;

use std::collections::BTreeSet;

use security::acl::{Acl, AclFilter, MATCH, Operation, PatternType, Permission};

use crate::client::{Client, ClientError, Settings};
use crate::jopt::{Parsed, Stop};
use crate::props::Props;
use crate::terminal::{Terminal, printable};
pub(crate) use options::USAGE;
use options::{ByResource, Resource};

enum Failure {
    /// A wrong command line: the help text follows.
    Usage(String),
    Thrown(String),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::Thrown(error.exception())
    }
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Failure {
        match stop {
            Stop::Usage(message) => Failure::Usage(message),
            Stop::Message(message) => Failure::Thrown(message),
            Stop::Exit(_) => Failure::Thrown(String::new()),
        }
    }
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let checked = USAGE.parse_with_help(args, terminal).and_then(|parsed| options::check(&parsed).map(|()| parsed));
    let parsed = match checked {
        Ok(parsed) => parsed,
        Err(stop) => return stop.report(&USAGE, terminal),
    };
    match run(&parsed, terminal) {
        Ok(()) => 0,
        Err(Failure::Usage(message)) => Stop::Usage(message).report(&USAGE, terminal),
        Err(Failure::Thrown(message)) => {
            terminal.line(format_args!("Error while executing ACL command: {message}"));
            1
        }
    }
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let mut client = connect(parsed)?;
    if parsed.has("add") {
        add(parsed, &mut client, terminal)
    } else if parsed.has("remove") {
        remove(parsed, &mut client, terminal)
    } else {
        list(parsed, &mut client, terminal)
    }
}

fn connect(parsed: &Parsed) -> Result<Client, Failure> {
    let props = match parsed.get("command-config")? {
        Some(path) => Props::load(path).map_err(Failure::Thrown)?,
        None => Props::default(),
    };
    let controllers = parsed.get("bootstrap-controller")?;
    let bootstrap = controllers.or(parsed.get("bootstrap-server")?).unwrap_or_default();
    let mut settings = Settings::admin(bootstrap, &props).map_err(|error| Failure::Thrown(error.to_string()))?;
    settings.controllers = controllers.is_some();
    Ok(Client::new(settings))
}

fn add(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let pattern = options::pattern(parsed)?;
    if ![PatternType::Literal as i8, PatternType::Prefixed as i8].contains(&pattern) {
        let name = if pattern == MATCH { "MATCH" } else { "ANY" };
        return Err(Failure::Usage(format!(
            "A '--resource-pattern-type' value of '{name}' is not valid when adding acls."
        )));
    }
    let wanted = options::wanted(parsed)?;
    if wanted.values().any(BTreeSet::is_empty) {
        return Err(Failure::Usage(
            "You must specify one of: --allow-principal, --deny-principal when trying to add ACLs.".to_owned(),
        ));
    }
    for (resource, acls) in wanted {
        let existing = client.describe_acls(&filter(&resource, None))?;
        let (old, new): (Vec<Acl>, Vec<Acl>) = acls.into_iter().partition(|acl| existing.contains(acl));
        for acl in old {
            terminal.line(format_args!("Acl (pattern={resource}, entry={}) already exists.", entry(&acl)));
        }
        if !new.is_empty() {
            terminal.line(format_args!("Adding ACLs for resource `{resource}`: \n {}\n", entries(&new)));
            client.create_acls(&new)?;
        }
    }
    Ok(())
}

fn remove(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    for (resource, acls) in options::wanted(parsed)? {
        let question = match acls.is_empty() {
            true => format!("Are you sure you want to delete all ACLs for resource filter `{resource}`? (y/n)"),
            false => format!(
                "Are you sure you want to remove ACLs: \n {}\n from resource filter `{resource}`? (y/n)",
                entries(&acls)
            ),
        };
        if !parsed.has("force") && !confirmed(&question, terminal)? {
            continue;
        }
        match acls.is_empty() {
            true => client.delete_acls(&[filter(&resource, None)])?,
            false => {
                let filters: Vec<AclFilter<'_>> = acls.iter().map(|acl| filter(&resource, Some(acl))).collect();
                client.delete_acls(&filters)?;
            }
        }
    }
    Ok(())
}

/// DIFFERS: `kafka-acls --remove` in Kafka reads its confirmation only from a terminal and throws a
/// NullPointerException without one. Zwirn's tool also reads the answer from a pipe.
fn confirmed(question: &str, terminal: &mut Terminal<'_>) -> Result<bool, Failure> {
    terminal.line(question);
    let _ = terminal.out.flush();
    let mut answer = String::new();
    match std::io::stdin().read_line(&mut answer) {
        Ok(0) | Err(_) => {
            Err(Failure::Thrown("there is no input to confirm with; --force removes without asking".to_owned()))
        }
        Ok(_) => Ok(answer.trim_end_matches(['\r', '\n']).eq_ignore_ascii_case("y")),
    }
}

fn list(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let resources = options::resources(parsed)?;
    let principals = options::listed_principals(parsed)?;
    let mut found = match resources.is_empty() {
        true => client.describe_acls(&AclFilter::ALL)?,
        false => Vec::new(),
    };
    for resource in &resources {
        found.extend(client.describe_acls(&filter(resource, None))?);
    }
    let mut all = ByResource::new();
    for acl in found {
        all.entry(Resource::of(&acl)).or_default().insert(acl);
    }
    if principals.is_empty() {
        show(&all, terminal);
    }
    for principal in principals.into_iter().collect::<BTreeSet<String>>() {
        terminal.line(format_args!("ACLs for principal `{principal}`"));
        let mut own = all.clone();
        own.retain(|_, acls| {
            acls.retain(|acl| acl.principal == principal);
            !acls.is_empty()
        });
        show(&own, terminal);
    }
    Ok(())
}

fn show(all: &ByResource, terminal: &mut Terminal<'_>) {
    for (resource, acls) in all {
        terminal.line(format_args!("Current ACLs for resource `{}`:\n{}\n", printable(resource), entries(acls)));
    }
}

fn filter<'a>(resource: &'a Resource, entry: Option<&'a Acl>) -> AclFilter<'a> {
    let (resource_type, pattern_type) = (resource.kind, resource.pattern);
    let all = AclFilter { resource_type, resource_name: Some(&resource.name), pattern_type, ..AclFilter::ALL };
    entry.map_or(all, |acl| all.saying(acl))
}

fn entries<'a>(acls: impl IntoIterator<Item = &'a Acl>) -> String {
    acls.into_iter().map(|acl| format!("\t{}", printable(entry(acl)))).collect::<Vec<_>>().join("\n")
}

fn entry(acl: &Acl) -> String {
    format!(
        "(principal={}, host={}, operation={}, permissionType={})",
        acl.principal,
        acl.host.as_str(),
        Operation::name_of(acl.operation),
        Permission::name_of(acl.permission)
    )
}
