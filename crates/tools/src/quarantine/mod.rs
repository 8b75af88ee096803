//! `zwirn quarantine`: lists, reads, replays and deletes the records that brokers have taken out of their logs.

mod failback;
mod merge;
mod origin;
mod output;
mod remote;
mod replay;
mod salvage;
mod target;
#[cfg(test)]
mod tests;
mod writer;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use chronicle::quarantine::{EntryInfo, PAGE_BYTES};
use storage::DiskFile;
use storage::quarantine::Reason;

use crate::argparse::{Command, Option_, Parsed, Program, append, flag, required, selector, value};
use crate::bootstrap::{self, connect};
use crate::client::Client;
use crate::client::visibility::Visibility;
use crate::incomplete;
use crate::progress::Progress;
use crate::terminal::Terminal;
use failback::MirrorHistory;
pub(crate) use failback::is_of_failback;
use output::count;
pub(crate) use output::id as entry_id;
use remote::{Brokers, LivePartition};
use salvage::Transactions;

const fn command(name: &'static str, about: &'static str, options: &'static [Option_]) -> Command {
    Command { name, about, options, exclusive: &[] }
}

pub(crate) const PROGRAM: Program = Program {
    name: "quarantine",
    about: "Works with the records that brokers took out of their logs after a failover, a crash or damage.",
    examples: &[
        "zwirn quarantine list",
        "zwirn quarantine show --topic orders",
        "zwirn quarantine export --topic orders --output saved",
        "zwirn quarantine replay --topic orders --to-topic orders-recovered",
        "zwirn quarantine purge --topic orders",
    ],
    options: &[
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client."),
        selector("topic", "", "Selects the entries of this topic. Every command except list requires it."),
        selector("partition", "", "Selects the entries of this partition."),
        selector("broker", "", "Selects the entries on this broker."),
        append("entry", "", "Selects an entry by the id that list prints. May be repeated."),
        append(
            "reason",
            "",
            "Selects by reason: diverged, torn-write, lost-by-leader, damaged, expired-by-leader or moved. May be repeated.",
        ),
    ],
    commands: &[
        command("list", "Lists the entries of all brokers.", &[flag("json", "", "Prints one JSON object per entry.")]),
        command("show", "Prints the intact records of the entries.", &[]),
        command(
            "export",
            "Saves the entries byte for byte, as segment files that dump-log reads.",
            &[value("output", "", "The directory to save them in; the current one by default.")],
        ),
        command(
            "replay",
            "Writes the records to a topic, with headers that name their origin.",
            &[
                required(
                    "to-topic",
                    "",
                    "The topic to write to, which may be the original one. A missing topic is created.",
                ),
                selector(
                    "to-bootstrap-server",
                    "",
                    "Writes to the cluster with these brokers, as after a mirror's failback.",
                ),
                value("to-command-config", "", "Properties file with the login for that cluster."),
                flag("dry-run", "", "Counts the records and writes nothing."),
                flag("include-undecided", "", "Also writes records of transactions whose outcome is unknown."),
                flag(
                    "allow-one-replica",
                    "",
                    "Allows a target with one replica although the cluster has more brokers.",
                ),
                flag("include-present", "", "Also writes records that the partition still has."),
                flag(
                    "include-uncertain",
                    "",
                    "Also writes records that the target may have removed since an earlier replay.",
                ),
                flag(
                    "overwrite-keys",
                    "",
                    "Allows old values to replace newer ones in the compacted topic that they came from.",
                ),
            ],
        ),
        command("purge", "Deletes the entries for good.", &[]),
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let parsed = match PROGRAM.parse(args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    if parsed.command != "list" && !parsed.has("topic") {
        return PROGRAM.refuse(args, "argument --topic is required", terminal);
    } else if parsed.has("to-command-config") && !parsed.has("to-bootstrap-server") {
        return PROGRAM.refuse(args, "argument --to-command-config needs --to-bootstrap-server", terminal);
    }
    let reasons = Reason::ALL.map(Reason::name);
    if let Some(unknown) = parsed.all("reason").iter().find(|name| !reasons.contains(&name.as_str())) {
        let message = format!("argument --reason: '{unknown}' is none of {}", reasons.join(", "));
        return PROGRAM.refuse(args, &message, terminal);
    }
    match run(&parsed, terminal) {
        Ok(()) => 0,
        Err(message) => {
            terminal.error(format_args!("quarantine: error: {message}"));
            1
        }
    }
}

/// Returns a warning if a broker may have the only copy of some records in its quarantine.
pub(crate) fn retirement_warning(mut client: Client, broker: i32, is_alive: bool) -> Option<String> {
    let command = format!("`zwirn quarantine list --broker {broker}`");
    let sees_all = is_alive && Visibility::may_miss_topics(&mut client).is_ok_and(|may_miss| !may_miss);
    match is_alive.then(|| Brokers::new(client).list(None, Some(broker))) {
        None => Some(format!(
            "Broker {broker} is down, so its quarantine and its stray logs are unknown. A drain does not move those records."
        )),
        Some(Ok(listing)) if !listing.entries.is_empty() => Some(format!(
            "The quarantine of broker {broker} has records, which a drain does not move. Check {command} before you wipe its disks."
        )),
        Some(Ok(listing)) if !listing.is_incomplete && sees_all => None,
        _ => Some(format!(
            "The quarantine of broker {broker} cannot be read completely. Check {command} before you wipe its disks."
        )),
    }
}

/// Returns the entries with the reason `lost-by-leader`, and a sentence for each broker that may have more.
pub(crate) fn lost_entries(client: Client) -> Result<(Vec<EntryInfo>, Vec<String>), String> {
    let listing = Brokers::new(client).list(None, None)?;
    Ok((listing.entries.into_iter().filter(is_lost_by_leader).collect(), listing.warnings))
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let brokers = Brokers::new(connect(parsed)?);
    let listing = brokers.list(parsed.get("topic"), parsed.number("broker")?)?;
    listing.warnings.iter().for_each(|warning| terminal.error(warning));
    if !parsed.has("topic") && !parsed.has("entry") {
        incomplete::note_hidden_topics(&mut brokers.client().with_short_timeouts(), None);
    }
    let entries = select(parsed, listing.entries)?;
    match parsed.command {
        "list" if parsed.has("json") => entries.iter().for_each(|entry| terminal.line(output::json(entry))),
        _ if entries.is_empty() => {
            if let Some(why) = missing_selection(parsed, &mut brokers.client())? {
                if parsed.command != "list" {
                    return Err(why);
                }
                terminal.error(why);
            }
            let scope = if listing.is_incomplete { ", but not every broker and directory could be read" } else { "" };
            terminal.line(format_args!("No quarantine entries were found{scope}."));
        }
        "list" => output::table(&entries, terminal),
        "show" => show(parsed, &brokers, &entries, terminal)?,
        "export" => export(Path::new(parsed.get("output").unwrap_or(".")), &brokers, &entries, terminal)?,
        "replay" => replay::run(parsed, &brokers, &entries, terminal)?,
        _ => purge(&brokers, &entries, terminal)?,
    }
    let is_entry_found = parsed.has("entry") && !entries.is_empty();
    if listing.is_incomplete && !is_entry_found {
        let gap =
            "covers only the brokers that answered, and their readable directories; --broker or --entry narrows it";
        match parsed.command {
            "list" | "show" => incomplete::note(format_args!("it {gap}")),
            command => return Err(format!("the {command} {gap}")),
        }
    }
    Ok(())
}

/// Returns a sentence if the selected topic or partition is known not to exist.
fn missing_selection(parsed: &Parsed, client: &mut Client) -> Result<Option<String>, String> {
    let partition: Option<i32> = parsed.number("partition")?;
    let Some(topic) = parsed.get("topic").filter(|_| client.topic_names().is_ok()) else { return Ok(None) };
    Ok(match client.metadata.topics.get(topic) {
        None => Some(format!("The topic {topic} does not exist.")),
        Some(known) => partition
            .filter(|partition| !known.partitions.contains_key(partition))
            .map(|partition| format!("The topic {topic} has no partition {partition}.")),
    })
}

/// Applies the selecting options, and sorts each partition's entries in the order in which their records were written.
fn select(parsed: &Parsed, mut entries: Vec<EntryInfo>) -> Result<Vec<EntryInfo>, String> {
    let partition: Option<i32> = parsed.number("partition")?;
    let allows = |option: &str, value: &String| !parsed.has(option) || parsed.all(option).contains(value);
    entries.retain(|entry| {
        partition.is_none_or(|partition| partition == entry.partition)
            && allows("reason", &entry.reason)
            && allows("entry", &output::id(entry))
    });
    if let Some(id) = parsed.all("entry").iter().find(|id| entries.iter().all(|entry| output::id(entry) != **id)) {
        return Err(format!("no selected entry has the id {id}"));
    }
    entries.sort_by_cached_key(|e| (e.topic.clone(), e.partition, e.first_epoch, e.first_offset, e.broker, e.time_ms));
    Ok(entries)
}

/// Splits the sorted entries of one topic.
fn by_partition(entries: &[EntryInfo]) -> impl Iterator<Item = &[EntryInfo]> {
    entries.chunk_by(|a, b| a.partition == b.partition)
}

/// Returns for each entry the offset below which a user has deleted its records. The leader and the replicas on the entries'
/// brokers tell it. If the leader tells only its log start, that counts too, except for records that it has expired early.
fn deleted_ends(entries: &[EntryInfo], live: Option<&LivePartition<'_>>, history: &MirrorHistory) -> Vec<i64> {
    let local = |is_expired: bool| {
        entries.iter().filter(|entry| is_expired_by_leader(entry) == is_expired).map(|entry| entry.log_start).max()
    };
    let requested = live.and_then(|live| live.requested_start);
    let others = requested.or(live.map(|live| live.offsets.start)).max(local(false));
    let expired = requested.max(local(true));
    let end = |entry| match is_expired_by_leader(entry) {
        true => expired,
        // A copy follows its source's log start, and the source has other records at these offsets.
        false if history.is_mirrored && is_lost_by_leader(entry) => {
            history.cut_of(entry).map(|cut| cut.deleted_end.0.max(0))
        }
        false => others,
    };
    entries.iter().map(|entry| end(entry).unwrap_or(0)).collect()
}

fn is_lost_by_leader(entry: &EntryInfo) -> bool {
    entry.reason == Reason::LostByLeader.name()
}

fn is_expired_by_leader(entry: &EntryInfo) -> bool {
    entry.reason == storage::quarantine::Reason::ExpiredByLeader.name()
}

fn failure(entry: &EntryInfo, error: impl std::fmt::Display) -> String {
    format!("entry {} on broker {}: {error}", output::id(entry), entry.broker)
}

fn show(parsed: &Parsed, brokers: &Brokers, entries: &[EntryInfo], terminal: &mut Terminal<'_>) -> Result<(), String> {
    // A metadata refresh forgets fenced brokers, so the client that reads the entries does not look for leaders.
    let mut client = connect(parsed)?;
    let history = MirrorHistory::read(&mut client, None, entries, terminal);
    let is_compacted = target::has_compacted_entries(&mut client, entries);
    let open_file = |entry: &EntryInfo| brokers.open(entry);
    for entries in by_partition(entries) {
        let live = LivePartition::open(&mut client, &entries[0].topic, entries[0].partition)?;
        let mut transactions = Transactions::new(entries, &open_file, is_compacted);
        for (entry, deleted_end) in entries.iter().zip(deleted_ends(entries, live.as_ref(), &history)) {
            match output::show(entry, open_file(entry), deleted_end, &mut transactions, terminal.out) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                result => result.map_err(|error| failure(entry, error))?,
            }
        }
    }
    Ok(())
}

fn export(dir: &Path, brokers: &Brokers, entries: &[EntryInfo], terminal: &mut Terminal<'_>) -> Result<(), String> {
    let (mut progress, mut done) = (Progress::new(), 0u64);
    let total = entries.iter().fold(0u64, |sum, entry| sum.saturating_add(entry.bytes));
    for entry in entries {
        let failed = |error| failure(entry, format_args!("the export to {} failed: {error}", dir.display()));
        let mut on_copied = |bytes: u64| {
            done += bytes;
            progress.update(done, total, || "Exporting".to_owned());
        };
        let path = save(dir, entry, &*brokers.open(entry), &mut on_copied).map_err(failed)?;
        progress.clear();
        terminal.line(path.display());
    }
    Ok(())
}

/// The file gets its name once it is complete and on disk, because a purge may follow at once.
fn save(
    output: &Path,
    entry: &EntryInfo,
    source: &dyn DiskFile,
    on_copied: &mut dyn FnMut(u64),
) -> io::Result<PathBuf> {
    let dir = output.join(format!("{}-{}", entry.topic, entry.partition));
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    // dump-log takes the text before the first dot for the base offset.
    let path = dir.join(format!("{:020}.{}.log", entry.first_offset.max(0), output::id(entry)));
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    let mut page = vec![0; PAGE_BYTES as usize];
    let copied = (0..entry.bytes).step_by(page.len()).try_for_each(|at| {
        let len = source.read_at(&mut page, at)?;
        on_copied(len as u64);
        file.write_all(&page[..len])
    });
    if let Err(error) = copied.and_then(|()| file.sync_all()) {
        let _ = fs::remove_file(&partial);
        return Err(error);
    }
    fs::write(path.with_extension("json"), output::json(entry) + "\n")?;
    fs::rename(&partial, &path)?;
    File::open(&dir)?.sync_all()?;
    Ok(path)
}

fn purge(brokers: &Brokers, entries: &[EntryInfo], terminal: &mut Terminal<'_>) -> Result<(), String> {
    let (mut purged, mut bytes) = (0, 0u64);
    let mut progress = Progress::new();
    let result = entries.iter().try_for_each(|entry| {
        progress.update(purged, entries.len() as u64, || "Purging".to_owned());
        brokers.purge(entry).map_err(|error| failure(entry, error))?;
        (purged, bytes) = (purged + 1, bytes.saturating_add(entry.bytes));
        Ok(())
    });
    progress.clear();
    terminal.line(format_args!("Purged {} ({}).", count(purged, "entry", "entries"), count(bytes, "byte", "bytes")));
    result
}
