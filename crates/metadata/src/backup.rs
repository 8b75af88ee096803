//! The file of `zwirn metadata backup`: a first line with the format's version, the fields of [`Backup`], and the SHA-256 of all that.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::wire::{DecodeError, EncodeError, Reader, Writer};
use protocol::{LeaderEpoch, Offset};

const MAGIC: &str = "zwirn-metadata-backup ";
const VERSION_LINE: &str = "1\n";

/// One node's committed metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    pub cluster_id: String,
    /// The backup covers the offsets below this one.
    pub end_offset: Offset,
    /// The quorum's epoch and the time of the last record.
    pub epoch: LeaderEpoch,
    pub timestamp: i64,
    /// The addresses of a dynamic quorum's voters. A static quorum has none.
    pub voter_addresses: Vec<(String, u16)>,
    /// The offsets that recoveries have left out.
    pub skipped: Vec<Range<Offset>>,
    /// The records of a snapshot.
    pub records: Vec<Vec<u8>>,
    /// The history ids by offset, which fill the rest of the file.
    pub history_ids: BTreeMap<Offset, u32>,
}

impl Backup {
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        let mut w = Writer::new();
        w.raw([MAGIC, VERSION_LINE].concat().as_bytes());
        w.string(true, &self.cluster_id);
        w.i64(self.end_offset.0);
        w.i32(self.epoch.0);
        w.i64(self.timestamp);
        w.length(true, Some(self.voter_addresses.len()));
        for (host, port) in &self.voter_addresses {
            w.string(true, host);
            w.u16(*port);
        }
        w.length(true, Some(self.skipped.len()));
        self.skipped.iter().flat_map(|range| [range.start, range.end]).for_each(|offset| w.i64(offset.0));
        w.i64(self.records.len() as i64);
        self.records.iter().for_each(|record| w.bytes(true, record));
        for (offset, id) in &self.history_ids {
            w.i64(offset.0);
            w.i32(id.cast_signed());
        }
        let mut bytes = w.finish_inline()?;
        bytes.extend(hashing::sha256(&bytes));
        Ok(bytes)
    }

    /// An error completes a sentence about the file.
    pub fn decode(bytes: &[u8]) -> Result<Backup, &'static str> {
        if !bytes.starts_with(MAGIC.as_bytes()) {
            return Err("is no backup of the metadata");
        }
        let intact = bytes.split_last_chunk().filter(|(body, checksum)| hashing::sha256(body) == **checksum);
        let (body, _) = intact.ok_or("is damaged or cut short")?;
        let fields =
            body.strip_prefix([MAGIC, VERSION_LINE].concat().as_bytes()).ok_or("was written by a newer release")?;
        Backup::read(&mut Reader::new(fields)).map_err(|_| "is malformed")
    }

    fn read(r: &mut Reader<'_>) -> Result<Backup, DecodeError> {
        Ok(Backup {
            cluster_id: r.string(true)?.into_owned(),
            end_offset: Offset(r.i64()?),
            epoch: LeaderEpoch(r.i32()?),
            timestamp: r.i64()?,
            voter_addresses: r.array(true, 3, |r| Ok((r.string(true)?.into_owned(), r.u16()?)))?,
            skipped: r.array(true, 16, |r| Ok(Offset(r.i64()?)..Offset(r.i64()?)))?,
            records: (0..r.i64()?).map(|_| Ok(r.bytes(true)?.into_owned())).collect::<Result<_, _>>()?,
            history_ids: (0..r.left() / 12)
                .map(|_| Ok((Offset(r.i64()?), r.i32()?.cast_unsigned())))
                .collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_and_every_flipped_bit_is_refused() {
        let backup = Backup {
            cluster_id: "cluster".to_owned(),
            end_offset: Offset(70),
            epoch: LeaderEpoch(3),
            timestamp: 1_000,
            voter_addresses: vec![("a".to_owned(), 9093)],
            skipped: vec![Offset(5)..Offset(20), Offset(30)..Offset(40)],
            records: vec![vec![1, 2], vec![3]],
            history_ids: [(Offset(0), u32::MAX), (Offset(21), 7)].into(),
        };
        let bytes = backup.encode().unwrap();
        assert_eq!(Backup::decode(&bytes), Ok(backup));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(Backup::decode(&flipped).is_err() && Backup::decode(&bytes[..at]).is_err(), "{at}");
        }
        let mut newer = bytes[..bytes.len() - 32].to_vec();
        newer[MAGIC.len()] = b'2';
        newer.extend(hashing::sha256(&newer));
        assert_eq!(Backup::decode(&newer), Err("was written by a newer release"));
    }
}
