//! Compares what clients get from one leader with the [`Model`].

use std::collections::{BTreeMap, BTreeSet};

use super::clients::{self, ClientError, Isolation, Record};
use super::model::Model;
use crate::durability::rig::Rig;

/// Clients retry for this long. It covers two of the repair's longest backoffs.
pub const PATIENCE_MS: i64 = 70_000;
const BACKOFF_MS_MAX: i64 = 4_000;
const ITEMS_SHOWN: usize = 8;

/// The result of one attempt to get every view from a leader.
#[derive(Default)]
pub struct Verdict {
    /// Wrong answers. No retry excuses them.
    pub differences: Vec<String>,
    /// Errors that a client retries.
    pub refusals: Vec<String>,
}

impl Verdict {
    fn differs(&mut self, view: &str, what: &str, items: String) {
        if !items.is_empty() {
            self.differences.push(format!("{view}: {what} {items}"));
        }
    }

    fn fails(&mut self, view: &str, request: &str, error: ClientError) {
        let problems = if error.is_retriable() { &mut self.refusals } else { &mut self.differences };
        problems.push(format!("{view}: {request} gets {error}"));
    }
}

/// Calls `attempt` until it returns a value, for at most [`PATIENCE_MS`].
pub fn retry<T>(rig: &mut Rig, mut attempt: impl FnMut(&mut Rig) -> Option<T>) -> Option<T> {
    let (deadline_ms, mut backoff_ms) = (rig.cluster.now.mono_ms + PATIENCE_MS, 250);
    loop {
        let result = attempt(rig);
        if result.is_some() || rig.cluster.now.mono_ms >= deadline_ms {
            return result;
        }
        rig.run(backoff_ms);
        backoff_ms = BACKOFF_MS_MAX.min(2 * backoff_ms);
    }
}

/// Requires every view from the replica `wanted`, which is elected first, or else from whichever replica leads.
pub fn check(rig: &mut Rig, model: &Model, wanted: Option<i32>) -> Result<(), String> {
    let mut refusal = String::new();
    let result = retry(rig, |rig| {
        let is_elected = wanted.is_none_or(|id| rig.make_leader(model.topic, id));
        let Some(leader) = rig.leader(model.topic).filter(|_| is_elected) else {
            refusal = wanted.map_or("there is no leader".to_owned(), |id| format!("broker {id} cannot be elected"));
            return None;
        };
        let verdict = observe(rig, model, leader);
        if !verdict.differences.is_empty() {
            return Some(Err(format!("on leader {leader}, {}", verdict.differences.join("; "))));
        }
        refusal = format!("on leader {leader}, {}", verdict.refusals.join("; "));
        verdict.refusals.is_empty().then_some(Ok(()))
    });
    result.unwrap_or_else(|| Err(format!("after {} s of retries {refusal}", PATIENCE_MS / 1000)))
}

/// Accepts errors and a missing leader, but no wrong answer.
pub fn check_answers(rig: &mut Rig, model: &Model) -> Result<(), String> {
    let Some(leader) = rig.leader(model.topic) else { return Ok(()) };
    let differences = observe(rig, model, leader).differences;
    if differences.is_empty() { Ok(()) } else { Err(format!("on leader {leader}, {}", differences.join("; "))) }
}

/// Sends each idempotent producer's last batch again. The leader must answer with the offset of the first copy.
pub fn check_duplicates(rig: &mut Rig, model: &Model) -> Result<(), String> {
    for (producer, batch) in model.last_batches.iter().filter(|(_, batch)| model.is_retained(batch.base_offset)) {
        let answer = retry(rig, |rig| rig.produce(model.topic, batch.bytes.clone()));
        if answer != Some(batch.base_offset) {
            let outcome = answer.map_or("is refused".to_owned(), |offset| format!("is stored again at {offset}"));
            let (leader, offset) = (rig.leader(model.topic).unwrap_or(-1), batch.base_offset);
            return Err(format!(
                "on leader {leader}, idempotence: the retry of producer {producer}'s batch at offset {offset} {outcome}"
            ));
        }
    }
    Ok(())
}

fn observe(rig: &mut Rig, model: &Model, leader: i32) -> Verdict {
    let mut verdict = Verdict::default();
    check_groups(rig, model, leader, &mut verdict);
    let mut last = consume(rig, model, leader, Isolation::ReadUncommitted);
    if last.error.is_none() && last.position < model.end {
        // A coordinator loads only after the high watermark has reached the log end, which needs a larger ISR.
        verdict.refusals.clear();
    }
    compare_records(model, &last, "records", &mut verdict);
    if model.has_lost_marker() {
        return verdict;
    }
    if !model.markers.is_empty() {
        last = consume(rig, model, leader, Isolation::ReadCommitted);
        compare_records(model, &last, "read_committed", &mut verdict);
    }
    if model.is_compacted && last.error.is_none() && last.position >= model.end {
        compare_last_values(model, &last.records, &mut verdict);
    }
    verdict
}

/// The records that a consumer has read between the log start and `position`.
struct Consumption {
    isolation: Isolation,
    records: Vec<Record>,
    position: i64,
    error: Option<ClientError>,
}

/// Reads from the log start to the model's end, and seeks past an error only where records have no intact copy.
fn consume(rig: &mut Rig, model: &Model, leader: i32, isolation: Isolation) -> Consumption {
    let start = clients::log_start(rig, leader, model.topic);
    let mut read = Consumption { isolation, records: Vec::new(), position: start.unwrap_or(0), error: start.err() };
    while read.error.is_none() && read.position < model.end {
        match clients::poll(rig, (leader, model.topic), (read.position, isolation), &mut read.records) {
            Ok(next) => read.position = next,
            Err(ClientError::NoProgress { high_watermark, .. })
                if read.position >= high_watermark.max(model.checkpointed_end) && is_under_min_isr(rig, model) =>
            {
                break;
            }
            Err(error) => {
                let next_required = model.required().range(read.position..).next().copied().unwrap_or(model.end);
                match model.lost.range(read.position..next_required).next() {
                    Some(_) if error.is_retriable() => read.position = next_required,
                    _ => read.error = Some(error),
                }
            }
        }
    }
    read
}

fn is_under_min_isr(rig: &Rig, model: &Model) -> bool {
    rig.partition(model.topic).is_some_and(|(_, state)| state.isr.len() < state.replicas.len().min(2))
}

fn compare_records(model: &Model, read: &Consumption, view: &str, verdict: &mut Verdict) {
    let got: BTreeSet<i64> = read.records.iter().map(|record| record.offset).collect();
    let is_hidden = |offset: &i64| {
        read.isolation == Isolation::ReadCommitted && model.entries.get(offset).is_some_and(|entry| entry.is_aborted)
    };
    let required = model.required();
    let missing = required.range(..read.position).filter(|offset| !got.contains(offset) && !is_hidden(offset));
    verdict.differs(view, "the consumer silently skips offsets", ranges(missing.copied()));
    verdict.differs(
        view,
        "the consumer gets aborted records at offsets",
        ranges(got.iter().copied().filter(is_hidden)),
    );
    let is_foreign = |record: &&Record| model.entries.get(&record.offset).is_none_or(|entry| entry.record != **record);
    let foreign = read.records.iter().filter(is_foreign).map(|record| record.offset);
    verdict.differs(view, "the consumer gets records that were not written at offsets", ranges(foreign));
    let deleted = got.range(..model.deleted_below).filter(|_| !model.may_undelete);
    verdict.differs(view, "the consumer gets deleted records at offsets", ranges(deleted.copied()));
    if let Some(error) = read.error {
        verdict.fails(view, &format!("a read at offset {}", read.position), error);
    }
}

fn compare_last_values(model: &Model, records: &[Record], verdict: &mut Verdict) {
    let table: BTreeMap<&[u8], &Record> = records.iter().map(|record| (&record.key[..], record)).collect();
    let (mut revived, mut wrong) = (Vec::new(), Vec::new());
    for (key, latest) in model.latest().into_iter().filter(|(_, latest)| model.is_retained(latest.offset)) {
        let found = table.get(key).filter(|record| record.value.is_some());
        let name = String::from_utf8_lossy(key).replace(|c: char| !c.is_ascii_graphic(), "");
        match (found, &latest.value) {
            (Some(found), None) => revived.push(format!("{name} (offset {})", found.offset)),
            (None, Some(_)) => wrong.push(format!("{name} (none instead of offset {})", latest.offset)),
            (Some(found), Some(_)) if found.value != latest.value => {
                wrong.push(format!("{name} (offset {} instead of {})", found.offset, latest.offset));
            }
            _ => {}
        }
    }
    verdict.differs("last values", "deleted keys are back:", list(&revived));
    verdict.differs("last values", "keys have the wrong value:", list(&wrong));
}

fn check_groups(rig: &mut Rig, model: &Model, leader: i32, verdict: &mut Verdict) {
    let intact = model.groups.iter().filter(|(_, group)| model.lost.range(group.stored_at.clone()).next().is_none());
    let (names, expected): (Vec<&str>, Vec<_>) = intact.map(|(name, group)| (name.as_str(), group.committed)).unzip();
    if names.is_empty() {
        return;
    }
    let show = |offset: Option<i64>| offset.map_or("none".to_owned(), |offset| offset.to_string());
    match clients::fetch_offsets(rig, leader, &names) {
        Ok(found) => {
            let wrong = (0..names.len()).filter(|i| found[*i] != expected[*i]);
            let wrong = wrong.map(|i| format!("{} ({} instead of {})", names[i], show(found[i]), show(expected[i])));
            verdict.differs("group offsets", "OffsetFetch is wrong for", list(&wrong.collect::<Vec<_>>()));
        }
        Err(error) => verdict.fails("group offsets", "OffsetFetch", error),
    }
}

/// Formats ascending offsets as in "3-7, 12".
pub fn ranges(offsets: impl Iterator<Item = i64>) -> String {
    let offsets: Vec<i64> = offsets.collect();
    let runs = offsets.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    list(&runs.collect::<Vec<_>>())
}

fn list(items: &[String]) -> String {
    match items.split_at_checked(ITEMS_SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => items.join(", "),
    }
}
