//! `zwirn metadata resume`: ends a restore, so that the partitions elect leaders.

use metadata::RESTORE_KEY;

use super::adopt;
use crate::argparse::Parsed;
use crate::bootstrap::connect;
use crate::client::{Client, Resource, Topics};
use crate::terminal::Terminal;

fn all_brokers() -> Resource {
    Resource { kind: Resource::BROKER, name: String::new() }
}

pub fn is_restoring(client: &mut Client) -> Result<bool, String> {
    let configs = client.describe_configs(&all_brokers()).map_err(|error| error.to_string())?;
    Ok(configs.iter().any(|config| config.name == RESTORE_KEY))
}

pub fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let mut client = connect(parsed)?;
    if !is_restoring(&mut client)? {
        terminal.line("No restore is in progress.");
        return Ok(());
    }
    let strays = adopt::list(&mut client, terminal)?;
    adopt::print_list(&strays, terminal);
    if !strays.is_empty() {
        terminal.line("Adopt the logs that you need first. A partition that has taken records adopts none.");
    }
    client.refresh("metadata", Topics::All, false).map_err(|error| error.to_string())?;
    let brokers = adopt::joined(client.metadata.brokers.keys().copied());
    terminal.line(format_args!(
        "Each partition elects the most complete log on brokers {brokers}. Retention and compaction then apply the present settings.\n\
         A broker pauses them for a topic whose retention.ms, retention.bytes or cleanup.policy deletes more than before; see \"Paused retention\" in docs/disasters.md."
    ));
    if !parsed.has("execute") {
        terminal.line("Nothing has changed. Add --execute to carry this out.");
        return Ok(());
    }
    client.alter_configs(&all_brokers(), &[RESTORE_KEY.to_owned()], &[]).map_err(|error| error.to_string())?;
    let leaderless = |client: &Client| {
        let partitions =
            client.metadata.topics.iter().flat_map(|(name, t)| t.partitions.keys().map(move |n| (name, *n)));
        partitions.filter(|(name, number)| client.metadata.leader(name, *number).is_none()).count()
    };
    match adopt::await_partitions(&mut client, Topics::All, leaderless) {
        0 => terminal.line("Done. Each partition has a leader."),
        waiting => {
            return Err(format!("the restore has ended, but {waiting} partitions have no leader yet; see `zwirn why`"));
        }
    }
    Ok(())
}
