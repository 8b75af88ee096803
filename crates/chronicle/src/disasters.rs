//! The messages between `zwirn metadata` and a broker. They travel in a tagged field of DescribeCluster, and the response's error code
//! applies to them.

use protocol::wire::{DecodeError, Reader, Uuid, Writer};

/// The request's field is empty, and the response's holds a backup file.
pub const BACKUP_TAG: u32 = crate::TAG + 12;
/// The request's field is empty, and the response's holds a list of [`StrayInfo`].
pub const STRAYS_TAG: u32 = crate::TAG + 13;

/// A log that a broker has renamed to `-stray`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrayInfo {
    pub topic: String,
    pub topic_id: Uuid,
    pub partition: i32,
    /// The id of its log directory.
    pub directory: Uuid,
    pub leader_epoch: i32,
    pub bytes: u64,
}

impl StrayInfo {
    pub fn encode_all(strays: &[StrayInfo]) -> Vec<u8> {
        let mut w = Writer::new();
        w.length(true, Some(strays.len()));
        for stray in strays {
            w.string(true, &stray.topic);
            w.uuid(stray.topic_id);
            w.i32(stray.partition);
            w.uuid(stray.directory);
            w.i32(stray.leader_epoch);
            w.i64(stray.bytes as i64);
        }
        w.finish_inline().unwrap_or_default()
    }

    pub fn decode_all(bytes: &[u8]) -> Result<Vec<StrayInfo>, DecodeError> {
        Reader::new(bytes).array(true, 49, |r| {
            Ok(StrayInfo {
                topic: r.string(true)?.into_owned(),
                topic_id: r.uuid()?,
                partition: r.i32()?,
                directory: r.uuid()?,
                leader_epoch: r.i32()?,
                bytes: r.i64()? as u64,
            })
        })
    }
}
