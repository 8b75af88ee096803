//! Keeps the machine's memory full of clean file pages, as it is on every broker that has run for an hour.
//!
//! An append then takes its pages from the cache. Otherwise it takes free ones, and a virtual machine may have returned those to
//! its host. Touching them costs more than the rest of the append, and how many there are varies from run to run.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::produce::field_kb;

/// The kernel reclaims pages well before no memory is free.
const FREE_BYTES_MIN: u64 = 400 << 20;
const FILE_BYTES: u64 = 1 << 43;
const READ_BYTES: usize = 1 << 20;

/// A sparse file. Reading its holes fills the page cache without using the disk.
pub struct PageCacheFiller {
    path: PathBuf,
    file: File,
}

impl PageCacheFiller {
    pub fn new(dir: &Path) -> Result<PageCacheFiller, String> {
        let path = dir.join(format!("page-cache-{}", std::process::id()));
        let create = || {
            fs::create_dir_all(dir)
                .and_then(|()| File::create(&path)?.set_len(FILE_BYTES))
                .and_then(|()| File::open(&path))
        };
        let file = create().map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(PageCacheFiller { path, file })
    }

    pub fn fill(&self) -> Result<(), String> {
        let free_kb = fs::read_to_string("/proc/meminfo").ok().and_then(|text| field_kb(&text, "MemFree:"));
        let mut buffer = vec![0; READ_BYTES];
        for _ in 0..(free_kb.unwrap_or(0) * 1024).saturating_sub(FREE_BYTES_MIN) / READ_BYTES as u64 {
            (&self.file).read_exact(&mut buffer).map_err(|e| format!("{}: {e}", self.path.display()))?;
        }
        Ok(())
    }
}

impl Drop for PageCacheFiller {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
