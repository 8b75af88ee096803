//! The entries of a mirror's failback. They can begin below the cut, so the cluster that has taken over has some of their batches.
//! From the cut on, its offsets belong to other records.

use std::collections::BTreeMap;

use chronicle::quarantine::EntryInfo;
use metadata::mirror::{Cut, PROMOTION_EPOCH_JUMP, Query, TopicReport};
use protocol::records::BatchHeader;

use super::{entry_id, is_lost_by_leader};
use crate::argparse::Parsed;
use crate::client::Client;
use crate::mirror::{is_copy, try_fetch_report};
use crate::terminal::{Terminal, printable};

/// The old source's clock may be this far behind the other cluster's.
const CLOCK_SKEW_MS_MAX: i64 = 3_600_000;

/// Whether the failback to this cut has made an entry. If the clocks leave that open, the offsets and the leader epochs decide: the records of an
/// earlier failover are at least two promotions old.
pub(crate) fn is_of_failback(entry: &EntryInfo, cut: &Cut) -> bool {
    let age = cut.promotion_epoch.0.saturating_sub(entry.last_epoch);
    let is_plausible = age < PROMOTION_EPOCH_JUMP * 3 / 2 && entry.last_offset >= cut.stable_offset().0;
    let skew_ms = if is_plausible { CLOCK_SKEW_MS_MAX } else { 0 };
    is_lost_by_leader(entry) && age > 0 && entry.time_ms > cut.time_ms.saturating_sub(skew_ms)
}

/// The mirroring history of the entries' topic.
#[derive(Default)]
pub struct MirrorHistory {
    /// The topic is or was a copy, so its log start may come from another cluster.
    pub is_mirrored: bool,
    /// The target cluster has the topic's source.
    pub follows_target: bool,
    /// The topic is a read-only copy in the cluster that the replay writes to.
    pub is_target_copy: bool,
    /// The cuts of the cluster that has taken over.
    pub cuts: BTreeMap<i32, Cut>,
}

impl MirrorHistory {
    /// `target` is another cluster, and has the topic's metadata.
    pub fn read(
        local: &mut Client,
        target: Option<&mut Client>,
        entries: &[EntryInfo],
        terminal: &mut Terminal<'_>,
    ) -> MirrorHistory {
        let Some(entry) = entries.iter().find(|entry| is_lost_by_leader(entry)) else { return Default::default() };
        let is_across = target.is_some();
        let mut find = |client: &mut Client| -> Option<TopicReport> {
            let report = try_fetch_report(client, &Query::default());
            if let Some(why) = report.as_ref().err().filter(|_| is_across) {
                terminal.error(printable(format_args!("Warning: a failover's cut is unknown: {why}.")));
            }
            let mut topics =
                report.ok()??.mirrors.into_values().filter_map(|mut mirror| mirror.topics.remove(&entry.topic));
            topics.find(|topic| topic.state.is_some())
        };
        let own = find(local);
        let target_id = target.as_ref().and_then(|client| Some(client.metadata.topics.get(&entry.topic)?.id));
        let other = target.and_then(find);
        let is_target_copy = if is_across { &other } else { &own }.as_ref().is_some_and(is_copy);
        let promoted = other.filter(|topic| !is_copy(topic) && topic.source_id == entry.topic_id);
        let (is_mirrored, copy) = (own.is_some() || promoted.is_some(), own.filter(is_copy));
        let follows_target = promoted.is_some() || copy.as_ref().is_some_and(|copy| Some(copy.source_id) == target_id);
        let mut cuts = promoted.map(|topic| topic.cuts).unwrap_or_default();
        // Only the old source's version of a cut has `deleted_end`.
        for (partition, own) in copy.into_iter().flat_map(|topic| topic.cuts) {
            if cuts.get(&partition).is_none_or(|cut| cut.promotion_epoch == own.promotion_epoch) {
                cuts.insert(partition, own);
            }
        }
        MirrorHistory { is_mirrored, follows_target, is_target_copy, cuts }
    }

    pub fn cut_of(&self, entry: &EntryInfo) -> Option<&Cut> {
        self.cuts.get(&entry.partition).filter(|cut| is_of_failback(entry, cut))
    }

    /// Whether a failover or switchover has followed an entry's records. The leader epoch shows it even if the mirror is deleted.
    pub fn precedes_promotion(&self, local: &Client, entry: &EntryInfo) -> bool {
        let current = local.metadata.partition(&entry.topic, entry.partition).map(|partition| partition.leader_epoch);
        let epoch = current.max(self.cuts.get(&entry.partition).map(|cut| cut.promotion_epoch.0));
        epoch > Some(entry.last_epoch.saturating_add(PROMOTION_EPOCH_JUMP / 2))
    }

    /// Leaves out the entries of earlier failovers, and refuses a target that has not taken over from the others.
    pub fn select(
        &self,
        parsed: &Parsed,
        local: &Client,
        entries: &[EntryInfo],
        terminal: &mut Terminal<'_>,
    ) -> Result<Vec<EntryInfo>, String> {
        let is_same_name = parsed.get("topic") == parsed.get("to-topic");
        if is_same_name && self.is_target_copy {
            return Err(format!(
                "{} is a mirror's read-only copy in the target cluster. Replay to the cluster that accepts its writes",
                entries[0].topic
            ));
        }
        let is_side_topic = !is_same_name && !parsed.has("to-bootstrap-server");
        let mut selected = Vec::new();
        for entry in entries {
            let (id, has_cut) = (entry_id(entry), self.cut_of(entry).is_some());
            let risk = match has_cut {
                _ if !is_lost_by_leader(entry) || !self.precedes_promotion(local, entry) => None,
                true if self.follows_target || is_side_topic => None,
                true => Some("another cluster than the target has taken over, so the replay can write duplicates"),
                false if self.follows_target && !self.cuts.is_empty() && !parsed.has("entry") => {
                    terminal
                        .line(format_args!("Skipped entry {id}, which is older than the last failover (see --entry)."));
                    continue;
                }
                false => {
                    Some("the cut of its failover is unknown, so the replay can write duplicates and deleted records")
                }
            };
            if let Some(risk) = risk {
                if is_same_name && !parsed.has("entry") {
                    return Err(format!("entry {id}: {risk}. Name the entries with --entry to replay them anyway"));
                }
                terminal.error(format_args!("Warning: entry {id}: {risk}."));
            }
            selected.push(entry.clone());
        }
        Ok(selected)
    }
}

/// Whether the mirror had copied a batch, even if retention or a cleaner has removed it since. `found` is the live log's batch at or
/// after its offset. It differs if the old source has lost its log's end and has used the offsets again.
pub fn was_copied(header: &BatchHeader, cut: &Cut, found: Option<BatchHeader>) -> bool {
    let origin = |h: &BatchHeader| (h.last_offset(), h.partition_leader_epoch, h.producer_id, h.base_sequence);
    let agrees = |found: BatchHeader| match found.base_offset > header.last_offset() {
        true => found.partition_leader_epoch >= header.partition_leader_epoch,
        false => {
            origin(&found) == origin(header)
                && (found.records_count < header.records_count || found.delete_horizon_ms().is_some())
        }
    };
    header.last_offset() < cut.offset && found.is_none_or(|found| found.crc == header.crc || agrees(found))
}

/// Whether the failover has aborted a transactional batch. Returns `None` if the cut does not list enough transactions to tell.
pub fn was_aborted(header: &BatchHeader, cut: &Cut) -> Option<bool> {
    match cut.aborted.iter().find(|open| open.producer_id == header.producer_id) {
        Some(open) => Some(open.first_offset <= header.base_offset),
        None => (cut.aborted.len() >= cut.aborted_count as usize).then_some(false),
    }
}
