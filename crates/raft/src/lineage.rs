//! Tells the histories of one cluster id apart. Offsets and epochs cannot, because both repeat after all controllers are formatted.
//!
//! Snapshots, votes and responses carry these values in tagged fields, which Apache Kafka ignores.

use std::ops::Range;

use protocol::wire::UnknownTags;

/// A snapshot's header has [`Lineage::skipped`] here, and a response has [`Lineage::recovered_start`].
const RECOVERY_TAG: u32 = 0x5a57;
const HISTORY_ID_TAG: u32 = 0x5a58;

/// The origin of a node's metadata. Each snapshot passes it on to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The checksum of the batch at offset 0, which includes the time of the first election. It is unknown if a snapshot of
    /// Apache Kafka or of an earlier release has replaced that batch.
    pub history_id: Option<u32>,
    /// The offsets that recoveries have left out. A node with committed changes among them has another history.
    pub skipped: Vec<Range<i64>>,
}

fn field(tags: &UnknownTags, wanted: u32) -> &[u8] {
    tags.iter().find(|(tag, _)| *tag == wanted).map_or(&[], |(_, value)| value)
}

/// The sender's [`Lineage::history_id`].
pub(crate) fn history_id_in(tags: &UnknownTags) -> Option<u32> {
    field(tags, HISTORY_ID_TAG).first_chunk().copied().map(u32::from_be_bytes)
}

/// The sender's [`Lineage::recovered_start`].
pub(crate) fn recovered_start_in(tags: &UnknownTags) -> i64 {
    field(tags, RECOVERY_TAG).first_chunk().copied().map_or(0, i64::from_be_bytes)
}

impl Lineage {
    pub(crate) fn from_header_tags(tags: &UnknownTags) -> Lineage {
        let offsets: Vec<i64> =
            field(tags, RECOVERY_TAG).as_chunks().0.iter().copied().map(i64::from_be_bytes).collect();
        let skipped = offsets.as_chunks().0.iter().map(|[start, end]| *start..*end).collect();
        Lineage { history_id: history_id_in(tags), skipped }
    }

    pub(crate) fn header_tags(&self) -> UnknownTags {
        let offsets = self.skipped.iter().flat_map(|range| [range.start, range.end]);
        self.tags(&offsets.flat_map(i64::to_be_bytes).collect::<Vec<u8>>())
    }

    pub(crate) fn message_tags(&self) -> UnknownTags {
        self.tags(&self.recovered_start().to_be_bytes())
    }

    fn tags(&self, recoveries: &[u8]) -> UnknownTags {
        let tags =
            if self.skipped.is_empty() { UnknownTags::default() } else { UnknownTags::one(RECOVERY_TAG, recoveries) };
        self.history_id.iter().fold(tags, |tags, id| tags.and(HISTORY_ID_TAG, &id.to_be_bytes()))
    }

    /// The offset at which the latest recovery has started this history, or 0.
    pub(crate) fn recovered_start(&self) -> i64 {
        self.skipped.last().map_or(0, |skipped| skipped.end + 1)
    }

    /// The recovery's gap that contains this offset.
    pub(crate) fn gap_at(&self, offset: i64) -> Option<&Range<i64>> {
        self.skipped.iter().find(|range| range.contains(&offset))
    }

    /// Whether both ids are known and differ.
    pub(crate) fn has_other_id(&self, id: Option<u32>) -> bool {
        self.history_id.zip(id).is_some_and(|(ours, theirs)| ours != theirs)
    }
}
