//! The contents of an in-memory file, and the part of them that is synced.

use std::io;

use crate::scan::BLOCK_BYTES;

/// Trailing zeros that were never written take no memory. An index file has megabytes of them.
#[derive(Clone, Default)]
pub struct Contents {
    pub data: Vec<u8>,
    pub len: u64,
    synced: Vec<u8>,
    synced_len: u64,
    /// The first position at which `data` may differ from `synced`.
    dirty_from: Option<usize>,
    pub modified_ms: i64,
    /// The file is not in the simulated page cache, so the next read blocks.
    pub is_cold: bool,
    /// The positions and bits in which the page cache differs from `data`.
    pub cached_flips: Vec<(usize, u8)>,
    /// The positions of the blocks that cannot be read until they are overwritten.
    pub bad_blocks: Vec<u64>,
}

impl Contents {
    fn touch(&mut self, at: usize) {
        self.dirty_from = Some(self.dirty_from.map_or(at, |from| from.min(at)));
    }

    pub fn check_blocks(&self, at: u64, len: usize) -> io::Result<()> {
        match self.bad_blocks.iter().any(|block| *block < at + len as u64 && at < block + BLOCK_BYTES) {
            true => Err(io::Error::other("the sector cannot be read")),
            false => Ok(()),
        }
    }

    pub fn read(&self, buf: &mut [u8], at: u64) -> usize {
        let n = usize::try_from(self.len.saturating_sub(at)).unwrap_or(usize::MAX).min(buf.len());
        let written = usize::try_from(at).ok().and_then(|at| self.data.get(at..)).unwrap_or_default();
        let from_data = written.len().min(n);
        buf[..from_data].copy_from_slice(&written[..from_data]);
        buf[from_data..n].fill(0);
        n
    }

    pub fn read_cached(&self, buf: &mut [u8], at: u64) -> usize {
        let n = self.read(buf, at);
        for (position, mask) in self.cached_flips.iter().filter(|(p, _)| (at..at + n as u64).contains(&(*p as u64))) {
            buf[position - at as usize] ^= mask;
        }
        n
    }

    pub fn write(&mut self, bytes: &[u8], at: usize) {
        let end = at + bytes.len();
        if bytes.is_empty() {
            return;
        }
        self.touch(at);
        self.cached_flips.retain(|(position, _)| !(at..end).contains(position));
        self.bad_blocks.retain(|block| *block < at as u64 || (end as u64) < block + BLOCK_BYTES);
        if self.data.len() < end {
            // Unoptimized, `resize` writes one byte at a time.
            self.data.append(&mut vec![0; end - self.data.len()]);
        }
        self.data[at..end].copy_from_slice(bytes);
        self.len = self.len.max(end as u64);
    }

    pub fn flip_bits(&mut self, at: usize, mask: u8) {
        if self.synced.get(at) == Some(&self.data[at]) {
            self.synced[at] ^= mask;
        }
        self.data[at] ^= mask;
    }

    pub fn set_len(&mut self, len: u64) {
        self.touch(usize::try_from(len.min(self.len)).unwrap_or(usize::MAX));
        self.data.truncate(usize::try_from(len).unwrap_or(usize::MAX));
        self.len = len;
        self.is_cold &= len > 0;
    }

    pub fn sync(&mut self) {
        if let Some(from) = self.dirty_from.take() {
            self.synced.truncate(from);
            let from = self.synced.len();
            self.synced.extend_from_slice(self.data.get(from..).unwrap_or_default());
        }
        self.synced_len = self.len;
    }

    /// Reduces the contents to what survives a power loss.
    pub fn lose_power(&mut self, rng: &mut fastrand::Rng) {
        let appended = self.data.len() > self.synced.len() && self.data.starts_with(&self.synced);
        match rng.u32(0..3) {
            // The kernel had written everything back by itself.
            0 => {}
            // A random prefix of the appended data survives.
            1 if appended => {
                let len = rng.usize(self.synced.len()..=self.data.len());
                self.data.truncate(len);
                self.len = if self.len == self.synced_len { self.len } else { len as u64 };
            }
            _ => {
                self.data.clone_from(&self.synced);
                self.len = self.synced_len;
            }
        }
        self.touch(0);
        self.sync();
        self.is_cold = self.len > 0;
        self.cached_flips.clear();
    }
}
