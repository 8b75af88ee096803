//! Finds the aborted transactions of a pass in the batches themselves.
//!
//! DIFFERS: Kafka's cleaner takes aborted transactions from the `.txnindex` files. If one is missing, an aborted value replaces
//! the committed value of its key; if one is wrong, committed records are dropped. Here the markers in the log decide.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use protocol::Offset;
use protocol::records::{Batch, ControlRecordType, RecordError, Scratch};

use super::filter::control_type;
use super::reader::DamagedSegment;
use super::work::CleanWork;
use crate::disk::OpenMode;
use crate::scan::Scanner;
use crate::segment::file_name;
use crate::txn_index::{self, AbortedTxn};

/// The transactions that have data in the segments to be cleaned and were not committed.
pub(super) struct UncommittedTransactions {
    pub aborted: Vec<AbortedTxn>,
    /// The first offsets, by producer id, of transactions whose marker was lost. Their values stay, but replace no others.
    pub undecided: BTreeMap<i64, Offset>,
}

impl CleanWork {
    pub(super) fn uncommitted_transactions(
        &self,
        throttle: &mut dyn FnMut(u64),
    ) -> io::Result<UncommittedTransactions> {
        // Both maps are keyed by producer id.
        let (mut first_offsets, mut last_markers) = (BTreeMap::new(), BTreeMap::new());
        let mut aborted = Vec::new();
        for source in self.sources.iter().chain(&self.later) {
            let is_cleaned = source.base < self.params.upper_bound;
            if !is_cleaned && first_offsets.is_empty() {
                break;
            }
            let path = self.dir.join(file_name(source.base, "log"));
            let index = txn_index::read(&*self.disk, &path.with_extension("txnindex")).unwrap_or_default();
            let mut scanner = Scanner::new(self.disk.open(&path, OpenMode::Read)?, u64::from(source.size));
            let mut at = u64::from(source.from);
            while at < u64::from(source.size) && (is_cleaned || !first_offsets.is_empty()) {
                if self.cancelled.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let damaged =
                    || DamagedSegment::error(source.base, format_args!("no intact batch begins at position {at}"));
                let header = scanner.header_at(at)?.ok_or_else(damaged)?;
                // A damaged header could hide a marker.
                if !first_offsets.is_empty() && !scanner.has_valid_checksum(at, &header)? {
                    return Err(damaged());
                }
                let (producer_id, last_offset) = (header.producer_id, header.last_offset());
                if header.is_control() {
                    let kind = marker_type(scanner.bytes_at(at, header.size())?).map_err(|_| damaged())?;
                    let after = last_markers.insert(producer_id, last_offset).unwrap_or(Offset::NONE);
                    if let (Some(first_offset), Some(ControlRecordType::Abort)) =
                        (first_offsets.remove(&producer_id), kind)
                    {
                        // The index also knows where the transaction began before earlier passes
                        // removed some of its batches.
                        let entry =
                            index.binary_search_by_key(&last_offset, |txn| txn.last_offset).ok().map(|i| index[i]);
                        let fits = |txn: &AbortedTxn| {
                            txn.producer_id == producer_id && (after + 1..=first_offset).contains(&txn.first_offset)
                        };
                        let last_stable_offset = first_offsets.values().copied().min().unwrap_or(last_offset + 1);
                        let derived = AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset };
                        aborted.push(entry.filter(fits).unwrap_or(derived));
                    }
                } else if header.is_transactional() && is_cleaned {
                    first_offsets.entry(producer_id).or_insert(header.base_offset);
                }
                at += header.size() as u64;
            }
            throttle(at - u64::from(source.from));
        }
        Ok(UncommittedTransactions { aborted, undecided: first_offsets })
    }
}

fn marker_type(bytes: &[u8]) -> Result<Option<ControlRecordType>, RecordError> {
    control_type(Batch::parse(bytes)?.records(&mut Scratch::default())?)
}
