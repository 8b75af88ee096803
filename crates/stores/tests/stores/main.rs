//! Tests the stores through their settings. Every endpoint is on loopback, and no test sees the process's environment.

mod conformance;
mod credentials;
mod faults;
mod files;
mod keys;
mod mock;
mod peers;

use std::path::PathBuf;
use std::sync::Arc;

use metadata::config::{NodeConfig, RemoteStorage};
use remote::{ErrorKind, ObjectStore, StoreError};
use stores::Environment;

/// `keys` are the plugin's, without their prefix and separated by white space.
fn settings(location: &str, keys: &str) -> RemoteStorage {
    let keys: String = keys.split_whitespace().map(|key| format!("rsm.config.{key}\n")).collect();
    let text = format!(
        "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\ncontroller.listener.names=CONTROLLER\n\
         remote.log.storage.system.enable=true\nzwirn.remote.storage={location}\n{keys}"
    );
    let (config, warnings) = NodeConfig::from_text(&text, "test", &[]).unwrap();
    assert_eq!(warnings, []);
    config.remote_storage().unwrap()
}

/// Instance metadata are switched off unless `variables` say otherwise.
fn try_connect(location: &str, keys: &str, variables: &[(&str, &str)]) -> Result<Arc<dyn ObjectStore>, String> {
    let variables = [("AWS_EC2_METADATA_DISABLED", "true")].iter().chain(variables);
    let environment = Environment(variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect());
    stores::connect(&settings(location, keys), &environment)
}

fn connect(location: &str, keys: &str) -> Arc<dyn ObjectStore> {
    try_connect(location, keys, &[]).unwrap()
}

/// Returns the errors of a write, a read, a listing and a deletion.
fn errors(store: &dyn ObjectStore) -> [StoreError; 4] {
    [
        store.put("a/b", &mut &b"x"[..]).unwrap_err(),
        store.get("a/b", 0..1).unwrap_err(),
        store.list("a/", 1).unwrap_err(),
        store.delete(&["a/b".to_owned()]).unwrap_err(),
    ]
}

#[track_caller]
fn assert_error(error: &StoreError, kind: ErrorKind, text: &str) {
    assert!(error.kind == kind && error.message.contains(text), "expected {kind:?} with {text:?}: {error:?}");
    assert!(!error.message.contains("hunter2"), "a secret is shown: {error}");
}

/// An empty directory that is removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Scratch {
        let dir = std::env::temp_dir().join(format!("zwirn-stores-{name}-{}", std::process::id()));
        drop(std::fs::remove_dir_all(&dir));
        std::fs::create_dir_all(&dir).unwrap();
        Scratch(dir)
    }

    /// Writes a file and returns its path.
    fn file(&self, name: &str, text: &str) -> String {
        std::fs::write(self.0.join(name), text).unwrap();
        self.0.join(name).display().to_string()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}
