//! A store in a directory, usually a network share. An object's key is its path below the root, as in the plugin's file store.
//!
//! Only the mount's options limit the time of a call.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remote::{ErrorKind, ObjectInfo, ObjectStore, PlainStream, StoreError};

use crate::cloud::source_error;
use crate::keys::random;
use crate::platform;

/// This folder of the root holds the files that are being written. It exists only while it has any.
const UPLOADS: &str = ".uploads";
/// A file that has not grown for this long belongs to a broker that has died.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// Brokers remove empty folders, so a folder may vanish between its creation and its use.
const FOLDER_ATTEMPTS: u32 = 16;
/// A request to a file system costs little, so small ones save memory.
const TRANSFER_BYTES: usize = 512 << 10;

/// May move the first bytes of a source into a new file, and returns their number.
type Begin<R> = fn(&mut R, &File) -> u64;

pub struct FileStore {
    root: PathBuf,
}

impl FileStore {
    /// Nothing creates the root, so that no segment lands on the local disk while a share is not mounted.
    pub fn open(root: &Path) -> FileStore {
        FileStore { root: root.to_owned() }
    }

    fn path(&self, key: &str) -> Result<PathBuf, StoreError> {
        if key.contains('\0') || key.split('/').any(|name| ["", ".", "..", UPLOADS].contains(&name)) {
            let why = format!("{key:?} is not a valid key in file:{}", self.root.display());
            return Err(StoreError::new(ErrorKind::Unsupported, why));
        }
        Ok(self.root.join(key))
    }

    fn check_root(&self) -> Result<(), StoreError> {
        if self.root.is_dir() {
            return Ok(());
        }
        let why = format!("the store's directory {} is missing; mount or create it", self.root.display());
        Err(StoreError::new(ErrorKind::Unavailable, why))
    }

    fn failed(&self, verb: &str, path: &Path, error: &io::Error) -> StoreError {
        use io::ErrorKind::{NotFound, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        if let Err(missing) = self.check_root() {
            return missing;
        }
        let (kind, remedy) = match error.kind() {
            NotFound if verb == "read" => (ErrorKind::NotFound, ""),
            PermissionDenied | ReadOnlyFilesystem => {
                (ErrorKind::Denied, "; let the broker's user read and write there")
            }
            StorageFull | QuotaExceeded => (ErrorKind::Full, "; free space there, or raise the quota"),
            _ => (ErrorKind::Unavailable, "; check the file system"),
        };
        StoreError::new(kind, format!("cannot {verb} {}: {error}{remedy}", path.display()))
    }

    /// Returns the folders between the root and `path`, the deepest first.
    fn folders<'a>(&self, path: &'a Path) -> Vec<&'a Path> {
        path.ancestors().skip(1).take_while(|folder| *folder != self.root).collect()
    }

    /// Creates the folders of `path`, and runs `action`, which creates the file.
    fn in_folders<T>(&self, path: &Path, action: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let create = |folder: &Path| match fs::create_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        };
        for _ in 1..FOLDER_ATTEMPTS {
            match self.folders(path).into_iter().rev().try_for_each(create).and_then(|()| action()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => return result,
            }
        }
        action()
    }

    fn store<R: Read + ?Sized>(&self, key: &str, source: &mut R, begin: Begin<R>) -> Result<(), StoreError> {
        let path = self.path(key)?;
        let uploads = self.root.join(UPLOADS);
        let temporary = uploads.join(format!("{}{:032x}", upload_prefix(key), u128::from_le_bytes(random()?)));
        let result = self.write(&path, &temporary, source, begin);
        if result.is_err() {
            drop(fs::remove_file(&temporary));
        }
        drop(fs::remove_dir(uploads));
        result
    }

    fn write<R: Read + ?Sized>(
        &self,
        path: &Path,
        temporary: &Path,
        source: &mut R,
        begin: Begin<R>,
    ) -> Result<(), StoreError> {
        let failed = |error| self.failed("write", path, &error);
        let file = self.in_folders(temporary, || File::create_new(temporary)).map_err(failed)?;
        drop(self.remove_abandoned(&file));
        let written = begin(source, &file);
        let mut buffer = platform::aligned_buffer(TRANSFER_BYTES).map_err(failed)?;
        let start = buffer.len();
        buffer.resize(start + TRANSFER_BYTES, 0);
        let buffer = &mut buffer[start..];
        for at in (written..).step_by(TRANSFER_BYTES) {
            let len = fill(buffer, source).map_err(source_error)?;
            platform::write_at(&file, &buffer[..len], at).map_err(failed)?;
            if len < TRANSFER_BYTES {
                break;
            }
        }
        file.sync_all().map_err(failed)?;
        self.in_folders(path, || fs::rename(temporary, path)).map_err(failed)?;
        // Another writer may have created a folder and not synced it yet.
        self.folders(path).into_iter().chain([self.root.as_path()]).try_for_each(sync_folder).map_err(failed)
    }

    /// Ages count from the creation of `newest`, so that only the file server's clock matters.
    fn remove_abandoned(&self, newest: &File) -> io::Result<()> {
        let now = newest.metadata()?.modified()?;
        for entry in fs::read_dir(self.root.join(UPLOADS))? {
            let entry = entry?;
            if now.duration_since(entry.metadata()?.modified()?).is_ok_and(|age| age > ABANDONED_AFTER) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Removes what a writer of these keys has left, or is still writing.
    fn abort_uploads(&self, keys: &[String]) -> io::Result<()> {
        let uploads = self.root.join(UPLOADS);
        let prefixes: Vec<String> = keys.iter().map(|key| upload_prefix(key)).collect();
        for entry in fs::read_dir(&uploads)?.flatten() {
            if prefixes.iter().any(|prefix| entry.file_name().to_string_lossy().starts_with(prefix)) {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir(uploads)
    }

    /// Adds the objects of one folder to `objects`, and its subfolders to `pending`.
    fn list_folder(
        &self,
        prefix: &str,
        objects: &mut Vec<ObjectInfo>,
        pending: &mut Vec<String>,
        count_max: usize,
    ) -> io::Result<()> {
        for entry in fs::read_dir(self.root.join(prefix))? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if objects.len() >= count_max {
                break;
            }
            match entry.metadata() {
                _ if name == UPLOADS || name == "lost+found" => {}
                Ok(found) if found.is_dir() => pending.push(format!("{prefix}{name}/")),
                Ok(found) => objects.push(ObjectInfo { key: format!("{prefix}{name}"), len: found.len() }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// The names of a key's unfinished files begin with this. If another release has another hash, they go by their age.
fn upload_prefix(key: &str) -> String {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    format!("{:016x}-", hasher.finish())
}

/// Reads until the buffer is full or the source ends.
fn fill(buffer: &mut [u8], source: &mut (impl Read + ?Sized)) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match source.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(len) => filled += len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

impl ObjectStore for FileStore {
    /// DIFFERS: the plugin writes in place and does not sync, so a crash can leave half of an object.
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        self.store(key, source, |_, _| 0)
    }

    fn put_plain(&self, key: &str, source: &mut PlainStream<'_>) -> Result<(), StoreError> {
        self.store(key, source, |source, file| platform::splice(source, file, TRANSFER_BYTES))
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let path = self.path(key)?;
        let read = File::open(&path).and_then(|file| platform::read(&file, range));
        read.map_err(|error| self.failed("read", &path, &error))
    }

    fn range_bytes(&self) -> u64 {
        TRANSFER_BYTES as u64
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        drop(self.abort_uploads(keys));
        for (index, key) in keys.iter().enumerate() {
            let path = self.path(key)?;
            match fs::remove_file(&path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.check_root()?,
                Err(error) => return Err(self.failed("delete", &path, &error)),
            }
            if keys.get(index + 1).is_some_and(|next| self.root.join(next).parent() == path.parent()) {
                continue;
            }
            // Empty folders go too, and the first one that stays makes the deletions durable.
            let is_gone = |folder: &Path| fs::remove_dir(folder).is_ok() || !folder.exists();
            let kept = self.folders(&path).into_iter().find(|folder| !is_gone(folder)).unwrap_or(&self.root);
            match sync_folder(kept) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(self.failed("delete", &path, &error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        if !prefix.is_empty() {
            self.path(prefix.strip_suffix('/').unwrap_or(prefix))?;
        }
        let (mut objects, mut pending) = (Vec::new(), vec![prefix.to_owned()]);
        while let Some(folder) = pending.pop().filter(|_| objects.len() < count_max) {
            match self.list_folder(&folder, &mut objects, &mut pending, count_max) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.check_root()?,
                Err(error) => return Err(self.failed("list", &self.root.join(folder), &error)),
            }
        }
        objects.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(objects)
    }
}
