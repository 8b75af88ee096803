//! A directory as the remote storage of a cluster: the settings that make either implementation use it, and the objects in
//! it. Both write the layout of Aiven's plugin.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::{Node, files_under};
use crate::env::{Env, Side};
use crate::process;

/// With these intervals, a segment is copied and leaves the local log within a second of its roll. The delay before its files
/// are removed keeps its default, because a JVM fails its log directory if it removes a segment that it is still flushing.
pub const SHORT_INTERVALS: &str = "\
    remote.log.manager.task.interval.ms=200\n\
    log.retention.check.interval.ms=500\n\
    log.initial.task.delay.ms=0\n";

/// The topic for remote metadata on a cluster of one node.
pub const ONE_NODE: &str = "\
    rlmm.config.remote.log.metadata.topic.num.partitions=1\n\
    rlmm.config.remote.log.metadata.topic.replication.factor=1\n\
    rlmm.config.remote.log.metadata.topic.min.isr=1\n";

pub struct Store {
    pub dir: PathBuf,
}

/// A segment whose manifest is in the store.
pub struct RemoteSegment {
    pub offsets: Range<i64>,
    /// The broker that uploaded it.
    pub broker: i32,
}

impl Store {
    /// Returns the store of the cluster that has this log directory, and creates it if necessary.
    pub fn beside(log_dir: &Path) -> Store {
        let dir = log_dir.with_file_name("store");
        // A node reports a store that could not be created.
        let _ = fs::create_dir(&dir);
        Store { dir }
    }

    /// Returns the settings for Aiven's plugin at this class path, or Zwirn's own two lines if there is none.
    pub fn settings(&self, class_path: Option<&str>) -> String {
        let dir = self.dir.display();
        let Some(class_path) = class_path else {
            return format!("remote.log.storage.system.enable=true\nzwirn.remote.storage=file:{dir}\n");
        };
        format!(
            "remote.log.storage.system.enable=true\n\
             remote.log.metadata.manager.listener.name=PLAINTEXT\n\
             remote.log.storage.manager.class.name=io.aiven.kafka.tieredstorage.RemoteStorageManager\n\
             remote.log.storage.manager.class.path={class_path}\n\
             rsm.config.storage.backend.class=io.aiven.kafka.tieredstorage.storage.filesystem.FileSystemStorage\n\
             rsm.config.storage.root={dir}\n\
             rsm.config.chunk.size=4194304\n"
        )
    }

    /// Returns the settings for compression, encryption and custom metadata. [`Store::create_key_pair`] creates their files.
    pub fn encryption_settings(&self) -> String {
        let [public, private] = self.key_files();
        format!(
            "rsm.config.compression.enabled=true\n\
             rsm.config.custom.metadata.fields.include=REMOTE_SIZE,OBJECT_PREFIX,OBJECT_KEY\n\
             rsm.config.encryption.enabled=true\n\
             rsm.config.encryption.key.pair.id=first\n\
             rsm.config.encryption.key.pairs=first\n\
             rsm.config.encryption.key.pairs.first.public.key.file={}\n\
             rsm.config.encryption.key.pairs.first.private.key.file={}\n",
            public.display(),
            private.display()
        )
    }

    pub fn create_key_pair(&self) -> Result<(), String> {
        let [public, private] = self.key_files();
        let (mut generate, mut extract) = (Command::new("openssl"), Command::new("openssl"));
        generate.args(["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048", "-out"]).arg(&private);
        extract.args(["pkey", "-pubout", "-in"]).arg(private).arg("-out").arg(public);
        process::output(generate).and_then(|_| process::output(extract)).map(drop)
    }

    fn key_files(&self) -> [PathBuf; 2] {
        ["public.pem", "private.pem"].map(|name| self.dir.with_file_name(name))
    }

    /// Returns every file of a topic, including those of incomplete uploads.
    pub fn objects(&self, topic: &str) -> Vec<PathBuf> {
        let prefix = format!("{topic}-");
        let dirs = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let its = dirs.filter(|dir| dir.file_name().to_string_lossy().starts_with(&prefix));
        its.flat_map(|dir| files_under(&dir.path(), "")).collect()
    }

    /// Returns a partition's segments by their first offset. It omits a manifest that is being written or deleted.
    pub fn segments(&self, topic: &str, partition: i32) -> Vec<RemoteSegment> {
        let is_its_manifest = |path: &&PathBuf| {
            path.extension().is_some_and(|suffix| suffix == "rsm-manifest")
                && path.parent().is_some_and(|dir| dir.ends_with(partition.to_string()))
        };
        let read = |path: &PathBuf| {
            let manifest: serde_json::Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
            let field = |name: &str| manifest["remoteLogSegmentMetadata"][name].as_i64();
            let offsets = field("startOffset")?..field("endOffset")? + 1;
            Some(RemoteSegment { offsets, broker: field("brokerId")? as i32 })
        };
        self.objects(topic).iter().filter(is_its_manifest).filter_map(read).collect()
    }
}

/// Returns the class path of Aiven's plugin if this implementation needs it.
pub fn plugin_for(env: &Env, side: Side) -> Result<Option<String>, String> {
    match side {
        Side::Kafka => Ok(Some(env.kafka.as_ref().map_err(String::from)?.aiven_plugin()?)),
        Side::Zwirn => Ok(None),
    }
}

/// Returns the base offsets of a replica's local segments, in ascending order.
pub fn local_segments(node: &Node, topic: &str, partition: i32) -> Vec<i64> {
    let files = files_under(&node.log_dir.join(format!("{topic}-{partition}")), ".log");
    files.iter().filter_map(|path| first_offset(path)).collect()
}

/// The names of local segments and of objects begin with the segment's first offset.
pub fn first_offset(path: &Path) -> Option<i64> {
    path.file_name()?.to_str()?.get(..20)?.parse().ok()
}

/// Returns the lines of a replica's `leader-epoch-checkpoint` that name an epoch and its first offset.
pub fn leader_epochs(node: &Node, topic: &str, partition: i32) -> Vec<String> {
    let path = node.log_dir.join(format!("{topic}-{partition}/leader-epoch-checkpoint"));
    fs::read_to_string(path).unwrap_or_default().lines().skip(2).map(str::to_owned).collect()
}
