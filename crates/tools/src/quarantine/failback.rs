//! The entries of a mirror's failback. They begin at the first transaction that was open at the cut, so the cluster that has taken over
//! has some of their batches. From the cut on, its offsets belong to other records.

use std::collections::BTreeMap;

use chronicle::quarantine::EntryInfo;
use metadata::mirror::{Cut, Query, TopicReport};
use protocol::records::BatchHeader;

use super::is_lost_by_leader;
use crate::client::Client;
use crate::mirror::{is_copy, try_fetch_report};
use crate::terminal::{Terminal, printable};

/// Whether the failback to this cut has made an entry.
pub(crate) fn is_of_failback(entry: &EntryInfo, cut: &Cut) -> bool {
    is_lost_by_leader(entry) && entry.first_offset >= cut.stable_offset().0 && entry.last_epoch < cut.promotion_epoch.0
}

/// What the mirrors know about the entries' topic.
#[derive(Default)]
pub struct MirrorHistory {
    /// The topic is or was a copy, so its log start may come from another cluster.
    pub is_mirrored: bool,
    /// The target cluster has the topic's source.
    pub follows_target: bool,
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
                terminal.error(printable(format_args!(
                    "Warning: a failover's cut is unknown, so the replay may write duplicates: {why}."
                )));
            }
            let mut topics =
                report.ok()??.mirrors.into_values().filter_map(|mut mirror| mirror.topics.remove(&entry.topic));
            topics.find(|topic| topic.state.is_some())
        };
        let own = find(local);
        let target_id = target.as_ref().and_then(|client| Some(client.metadata.topics.get(&entry.topic)?.id));
        let promoted = target.and_then(find).filter(|topic| !is_copy(topic) && topic.source_id == entry.topic_id);
        let (is_mirrored, copy) = (own.is_some() || promoted.is_some(), own.filter(is_copy));
        let follows_target = promoted.is_some() || copy.as_ref().is_some_and(|copy| Some(copy.source_id) == target_id);
        MirrorHistory {
            is_mirrored,
            follows_target,
            cuts: promoted.or(copy).map(|topic| topic.cuts).unwrap_or_default(),
        }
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
