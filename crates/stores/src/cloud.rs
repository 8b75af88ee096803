//! The blocking [`ObjectStore`] over a store of the crate `object_store`.
//!
//! The calling thread polls each request. The runtime's one thread only runs the timers of retries and deadlines.

use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Attributes, GetOptions, MultipartUpload, PutMultipartOptions, PutOptions};
use remote::{ErrorKind, ObjectInfo, ObjectStore, StoreError};
use tokio::runtime::Runtime;

use crate::azure::BlobDeleter;
use crate::errors;
use crate::uploads::Uploads;

/// The limit for a request with its retries, and with the wait for credentials that another thread is fetching. An attempt that
/// has begun runs until its own limit.
const CALL_TIMEOUT: Duration = Duration::from_secs(240);
/// A source gets a buffer of a whole part only if it is longer than this.
const SMALL_OBJECT_BYTES: usize = 64 << 10;
/// No store has a larger object, and some reject a range that ends near 2⁶⁴.
const RANGE_END_MAX: u64 = 1 << 46;

pub struct CloudStore {
    store: Box<dyn object_store::ObjectStore>,
    /// The URL of the bucket, for messages.
    location: String,
    part_bytes: usize,
    runtime: Runtime,
    pub attributes: Attributes,
    pub call_timeout: Option<Duration>,
    pub uploads: Option<Uploads>,
    pub blob_deleter: Option<BlobDeleter>,
}

impl CloudStore {
    pub fn new(store: impl object_store::ObjectStore, location: String, part_bytes: u32) -> Result<CloudStore, String> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("store-timers")
            .enable_time()
            .build();
        Ok(CloudStore {
            store: Box::new(store),
            location,
            part_bytes: part_bytes as usize,
            runtime: runtime.map_err(|error| format!("the thread of the object store cannot start: {error}"))?,
            attributes: Attributes::new(),
            call_timeout: None,
            uploads: None,
            blob_deleter: None,
        })
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> object_store::Result<T> {
        let limit = self.call_timeout.unwrap_or(CALL_TIMEOUT);
        self.runtime.block_on(async { tokio::time::timeout(limit, request).await }).unwrap_or_else(|_| {
            let why = "the store did not answer in time; check the endpoint, the network and the store";
            let source = Box::new(StoreError::new(ErrorKind::Unavailable, why));
            Err(object_store::Error::Generic { store: "remote", source })
        })
    }

    fn explain(&self, verb: &str, key: &str, error: &StoreError) -> StoreError {
        StoreError::new(error.kind, format!("cannot {verb} {}/{key}: {error}", self.location))
    }

    fn failed(&self, verb: &str, key: &str, error: &object_store::Error) -> StoreError {
        self.explain(verb, key, &errors::classify(error))
    }

    /// `Path` drops a slash at either end, which would name another object.
    fn path(&self, key: &str) -> Result<Path, StoreError> {
        let path = Path::parse(key).ok().filter(|path| !key.is_empty() && path.as_ref() == key);
        path.ok_or_else(|| {
            StoreError::new(ErrorKind::Unsupported, format!("{key:?} is not a valid key in {}", self.location))
        })
    }

    /// A 404 without a known code may also mean a missing bucket or a wrong endpoint. A listing tells them apart.
    fn check_bucket(&self, key: &str) -> Result<(), StoreError> {
        self.list(key.rfind('/').and_then(|slash| key.get(..=slash)).unwrap_or_default(), 1).map(drop)
    }

    /// Fills `part` from `source`. It is shorter than a whole part only at the end of the source.
    fn read_part(&self, source: &mut dyn Read, mut part: Vec<u8>) -> Result<Bytes, StoreError> {
        part.clear();
        for len in [SMALL_OBJECT_BYTES.min(self.part_bytes), self.part_bytes] {
            let missing = len - part.len();
            part.reserve_exact(missing);
            if source.take(missing as u64).read_to_end(&mut part).map_err(source_error)? < missing {
                break;
            }
        }
        Ok(part.into())
    }

    fn put_parts(
        &self,
        key: &str,
        upload: &mut dyn MultipartUpload,
        mut part: Bytes,
        source: &mut dyn Read,
    ) -> Result<(), StoreError> {
        while !part.is_empty() {
            self.run(upload.put_part(part.clone().into())).map_err(|error| self.failed("write", key, &error))?;
            if part.len() < self.part_bytes {
                break;
            }
            part = self.read_part(source, part.into())?;
        }
        self.run(upload.complete()).map(drop).map_err(|error| self.failed("write", key, &error))
    }
}

pub fn source_error(error: std::io::Error) -> StoreError {
    StoreError::new(ErrorKind::Source, error.to_string())
}

impl ObjectStore for CloudStore {
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        let (path, attributes) = (self.path(key)?, self.attributes.clone());
        let first = self.read_part(source, Vec::new())?;
        if first.len() < self.part_bytes {
            let put = self.store.put_opts(&path, first.into(), PutOptions { attributes, ..Default::default() });
            return self.run(put).map(drop).map_err(|error| self.failed("write", key, &error));
        }
        let begin = self.store.put_multipart_opts(&path, PutMultipartOptions { attributes, ..Default::default() });
        let mut upload = self.run(begin).map_err(|error| self.failed("write", key, &error))?;
        let result = self.put_parts(key, upload.as_mut(), first, source);
        if result.is_err() {
            // If this fails too, the deletion of the key tries again.
            drop(self.run(upload.abort()));
        }
        result
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let (path, range) = (self.path(key)?, range.start..range.end.min(RANGE_END_MAX));
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let read = self.run(async {
            let options = GetOptions { range: Some(range.into()), ..Default::default() };
            let response = self.store.get_opts(&path, options).await?;
            let len = response.range.end.saturating_sub(response.range.start);
            Ok((len, response.bytes().await?))
        });
        let error = match read {
            Ok((len, bytes)) if bytes.len() as u64 == len => return Ok(bytes.into()),
            Ok(_) => StoreError::new(ErrorKind::Unavailable, "the response is not as long as its header says"),
            Err(error) => match (errors::status(&error), errors::classify(&error)) {
                (Some(416), _) => return Ok(Vec::new()),
                (Some(404), error) if error.kind != ErrorKind::NotFound && self.check_bucket(key).is_ok() => {
                    StoreError::new(ErrorKind::NotFound, "the object does not exist")
                }
                (_, error) => error,
            },
        };
        Err(self.explain("read", key, &error))
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        let Some(first) = keys.first() else { return Ok(()) };
        let paths = keys.iter().map(|key| self.path(key)).collect::<Result<Vec<Path>, StoreError>>()?;
        if let Some(deleter) = &self.blob_deleter {
            return keys.iter().try_for_each(|key| {
                let deleted =
                    self.run(deleter.delete(key).map(Ok)).unwrap_or_else(|error| Err(errors::classify(&error)));
                deleted.map_err(|error| self.explain("delete", key, &error))
            });
        }
        let mut results = self.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        let (mut answered, mut has_doubt) = (0, false);
        loop {
            match self.run(results.try_next()) {
                Ok(None) => break,
                Ok(Some(_)) => {}
                Err(error @ object_store::Error::NotFound { .. }) => {
                    has_doubt |= errors::classify(&error).kind != ErrorKind::NotFound;
                }
                Err(error) => return Err(self.failed("delete", keys.get(answered).unwrap_or(first), &error)),
            }
            answered += 1;
        }
        if has_doubt {
            self.check_bucket(first)?;
        }
        // A 404 for a whole batch is one answer for many keys.
        if answered < keys.len() {
            let error = StoreError::new(ErrorKind::Unavailable, "the store did not confirm every deletion");
            return Err(self.explain("delete", first, &error));
        }
        if let Some(uploads) = &self.uploads {
            drop(self.run(uploads.abort_all(keys).map(Ok)));
        }
        Ok(())
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        let folder = (!prefix.is_empty()).then(|| self.path(prefix.strip_suffix('/').unwrap_or(prefix))).transpose()?;
        let mut listing = self.store.list(folder.as_ref());
        let mut objects = Vec::new();
        while objects.len() < count_max {
            match self.run(listing.try_next()).map_err(|error| self.failed("list", prefix, &error))? {
                // A folder's marker object loses its slash, and is then outside the prefix.
                Some(object) if !object.location.as_ref().starts_with(prefix) => {}
                Some(object) => objects.push(ObjectInfo { key: object.location.into(), len: object.size }),
                None => break,
            }
        }
        Ok(objects)
    }
}
