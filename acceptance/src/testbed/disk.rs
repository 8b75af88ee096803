//! A log directory that can be slow, full or broken, and that can lose what was not synced. The faults are injected in
//! a FUSE file system, below the system calls, so they hit every program alike.
//!
//! This process serves the mount and therefore uses only the backing directory. It could not exit while one of its own
//! threads waited for the mount.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use rustix::io::Errno;

use super::fuse::{self, FileSystem, Request};
use super::lock;
use crate::cluster::files_under;
use crate::process::output;
use crate::takeover::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskMode {
    Healthy,
    /// Each write and each fsync takes this long.
    Slow(Duration),
    /// The next write to a segment takes this long, and the disk is healthy for all other requests.
    OneSlowWrite(Duration),
    /// No modification returns until the mode changes. Reads are served.
    Hung,
    /// Files cannot be created or get another block.
    Full,
    /// Modifications and uncached reads fail with EIO.
    Failing,
}

pub struct Disk {
    /// The node uses this path.
    pub path: PathBuf,
    /// The files are stored here.
    pub backing: PathBuf,
    /// An ordinary directory has no server.
    server: Option<Arc<Server>>,
}

struct Server {
    device: File,
    state: Mutex<State>,
    released: Condvar,
}

struct State {
    files: FileSystem,
    mode: DiskMode,
    /// A delayed request continues when this count changes.
    releases: u64,
}

impl Disk {
    /// Creates an ordinary directory, which ignores the mode and never loses a write.
    pub fn ordinary(backing: PathBuf) -> io::Result<Disk> {
        fs::create_dir_all(&backing)?;
        Ok(Disk { path: backing.clone(), backing, server: None })
    }

    pub fn mount(backing: PathBuf) -> io::Result<Disk> {
        let path = backing.with_extension("mount");
        [&backing, &path].into_iter().try_for_each(fs::create_dir_all)?;
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let mut mount = Command::new("mount");
        mount.args(["-i", "-n", "-t", "fuse", "-o", "fd=0,rootmode=40000,user_id=0,group_id=0", "testbed"]).arg(&path);
        mount.stdin(device.try_clone()?);
        output(mount).map_err(io::Error::other)?;
        let state = State { files: FileSystem::new(&backing)?, mode: DiskMode::Healthy, releases: 0 };
        let server = Arc::new(Server { device, state: Mutex::new(state), released: Condvar::new() });
        let serving = Arc::clone(&server);
        std::thread::spawn(move || serving.serve());
        Ok(Disk { path, backing, server: Some(server) })
    }

    /// Releases the delayed requests, and returns the previous mode.
    pub fn set_mode(&self, mode: DiskMode) -> DiskMode {
        let Some(server) = &self.server else { return DiskMode::Healthy };
        let mut state = lock(&server.state);
        state.files.is_full = mode == DiskMode::Full;
        let previous = std::mem::replace(&mut state.mode, mode);
        drop(state);
        self.release_delayed();
        previous
    }

    pub(super) fn release_delayed(&self) {
        if let Some(server) = &self.server {
            lock(&server.state).releases += 1;
            server.released.notify_all();
        }
    }

    /// Makes all writes so far durable.
    pub(super) fn sync(&self) {
        if let Some(server) = &self.server {
            lock(&server.state).files.synced_lengths.clear();
        }
    }

    /// Drops what was appended to each file since its last fsync: all of it, its end, or its content, which leaves zeros.
    /// Overwrites and changes of directories survive. The node must be down. Returns the number of lost bytes.
    pub(crate) fn lose_unsynced_writes(&self, random: &mut Random) -> io::Result<u64> {
        let Some(server) = &self.server else { return Ok(0) };
        let synced_lengths = std::mem::take(&mut lock(&server.state).files.synced_lengths);
        let mut lost = 0;
        for path in files_under(&self.backing, "") {
            let file = File::options().write(true).open(path)?;
            let metadata = file.metadata()?;
            let Some(&synced) = synced_lengths.get(&metadata.ino()).filter(|synced| **synced < metadata.len()) else {
                continue;
            };
            let kept =
                synced + if random.below(2) == 0 { random.below((metadata.len() - synced) as usize) as u64 } else { 0 };
            file.set_len(kept)?;
            if random.below(4) == 0 {
                file.set_len(metadata.len())?;
            }
            lost += metadata.len() - kept;
        }
        Ok(lost)
    }

    /// Deletes all files. The node must be down.
    pub fn erase(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.backing)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(())
    }

    /// Flips a bit of a file in the backing directory, keeps its modification time, and evicts it from the page cache.
    pub fn flip_bit(&self, file: &Path, position: u64, bit: u8) -> io::Result<()> {
        let (opened, mut byte) = (File::options().read(true).write(true).open(file)?, [0]);
        let modified = opened.metadata()?.modified()?;
        opened.read_exact_at(&mut byte, position)?;
        opened.write_all_at(&[byte[0] ^ (1 << bit)], position)?;
        opened.set_modified(modified)?;
        opened.sync_data()?;
        let visible = self.path.join(file.strip_prefix(&self.backing).map_err(io::Error::other)?);
        let mut evict = Command::new("dd");
        evict.arg(format!("if={}", visible.display())).args(["iflag=nocache", "count=0", "status=none"]);
        output(evict).map(drop).map_err(io::Error::other)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.server.is_some() {
            let mut unmount = Command::new("umount");
            unmount.args(["-i", "-n", "--lazy"]).arg(&self.path);
            let _ = output(unmount);
        }
    }
}

impl Server {
    /// Returns when the file system is unmounted.
    fn serve(self: Arc<Server>) {
        let mut buffer = vec![0; fuse::REQUEST_BYTES_MAX];
        loop {
            let request = match (&self.device).read(&mut buffer) {
                Ok(length) => Request(buffer[..length].to_vec()),
                Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::NotFound) => continue,
                Err(_) => return,
            };
            let mut state = lock(&self.state);
            let Some(delay) = state.delay(&request) else {
                self.answer(&mut state, &request);
                continue;
            };
            let (server, releases) = (Arc::clone(&self), state.releases);
            std::thread::spawn(move || {
                let is_unchanged = |state: &mut State| state.releases == releases;
                let waited = server.released.wait_timeout_while(lock(&server.state), delay, is_unchanged);
                server.answer(&mut waited.expect("no thread panics with the lock").0, &request);
            });
        }
    }

    fn answer(&self, state: &mut State, request: &Request) {
        let fails = state.mode == DiskMode::Failing && (request.is_modification() || request.opcode() == fuse::READ);
        let result = if fails { Err(Errno::IO.into()) } else { state.files.handle(request) };
        if let Some(reply) = request.reply(result) {
            // The kernel refuses the reply to a request that it has aborted.
            let _ = (&self.device).write(&reply);
        }
    }
}

impl State {
    fn delay(&mut self, request: &Request) -> Option<Duration> {
        match self.mode {
            DiskMode::Slow(delay) if request.is_write_or_sync() => Some(delay),
            DiskMode::OneSlowWrite(delay) if self.files.is_segment_write(request) => {
                self.mode = DiskMode::Healthy;
                Some(delay)
            }
            DiskMode::Hung if request.is_modification() => Some(Duration::MAX),
            _ => None,
        }
    }
}
