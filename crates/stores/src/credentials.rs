//! Sources of credentials that the three cloud stores share.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use object_store::CredentialProvider;
use remote::{ErrorKind, StoreError};

use crate::errors;

/// Key and credentials files have a few kilobytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

pub fn read_file(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
    Ok(text)
}

type Parser<T> = Box<dyn Fn(&str) -> Result<T, String> + Send + Sync>;

/// Credentials in a file that another program renews. The file is read for each request, which costs little beside the request.
pub struct WatchedFile<T> {
    path: PathBuf,
    parse: Parser<T>,
    /// These stay in use while the file is missing or half written.
    last: Mutex<Arc<T>>,
}

impl<T: Send + Sync + 'static> WatchedFile<T> {
    pub fn open(path: &Path, parse: Parser<T>) -> Result<Provider<T>, String> {
        let first = parse(&read_file(path)?).map_err(|why| format!("{} {why}", path.display()))?;
        Ok(Arc::new(WatchedFile { path: path.to_owned(), parse, last: Mutex::new(Arc::new(first)) }))
    }
}

impl<T> fmt::Debug for WatchedFile<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for WatchedFile<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let current = read_file(&self.path).and_then(|text| (self.parse)(&text));
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Ok(current) = current {
            *last = Arc::new(current);
        }
        Ok(Arc::clone(&last))
    }
}

/// Credentials from a service. Its errors are kept apart from the store's, because its 404 says nothing about an object.
pub struct Service<T> {
    /// `None` fails every request.
    provider: Option<Provider<T>>,
    name: &'static str,
    remedy: &'static str,
}

impl<T: Send + Sync + 'static> Service<T> {
    pub fn wrap(provider: Option<Provider<T>>, name: &'static str, remedy: &'static str) -> Provider<T> {
        Arc::new(Service { provider, name, remedy })
    }
}

impl<T> fmt::Debug for Service<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for Service<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let why = match &self.provider {
            Some(provider) => match provider.get_credential().await {
                Ok(credential) => return Ok(credential),
                Err(error) => errors::of_credentials(&error),
            },
            None => "it is switched off".to_owned(),
        };
        let message = format!("{} gave no credentials ({why}); {}", self.name, self.remedy);
        let source = Box::new(StoreError::new(ErrorKind::Denied, message));
        Err(object_store::Error::Generic { store: self.name, source })
    }
}
