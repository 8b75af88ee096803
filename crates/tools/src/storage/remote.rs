//! `storage remote check` tries a broker's store with a test object. The checks of a takeover only read the store: see [`survey`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use metadata::MetadataImage;
use metadata::config::{NodeConfig, RemoteStorage};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use remote::{Depth, ErrorKind, Format, KeyRing, ObjectInfo, ObjectStore, RemoteSegment, SegmentStore, StoreError};
use serde_json::Value;
use storage::EpochEntry;
use stores::{Environment, KeyPairs};

use super::check::{Report, Verdict};
use crate::random::random_uuid;
use crate::terminal::Terminal;

const TEST_OBJECT_BYTES: usize = 64 << 10;
const MANIFEST_SUFFIX: &str = ".rsm-manifest";
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// A survey is a sample, which takes seconds in a store of any size.
const LISTED_MAX: usize = 1000;
const TOPICS_MAX: usize = 20;
const PARTITIONS_MAX: usize = 1000;
const SEGMENTS_PER_TOPIC: usize = 3;
/// The length of a topic id or a segment id in base64.
const ID_CHARS: usize = 22;

/// The partitions of each topic whose local logs begin in remote storage, if the topic is tiered.
pub type Offloaded = BTreeMap<String, Vec<i32>>;

/// Exit code 0 if a broker with this file can use its store, and 1 otherwise.
pub fn check(path: &str, config: &NodeConfig, terminal: &mut Terminal<'_>) -> u8 {
    let Ok(settings) = store_settings(path, config).map_err(|why| terminal.error(why)) else { return 1 };
    terminal.line(location(&settings));
    let mut steps = Steps { terminal, has_failed: false };
    let format = try_key_pairs(&settings, &mut steps);
    let store = stores::connect(&settings, &Environment::of_process());
    match store {
        Err(why) => steps.print("FAILED", "settings", &why),
        Ok(store) => {
            if let (true, Some(format)) = (try_object(&*store, &settings.key_prefix, &mut steps), format) {
                let mut report = Report::default();
                Survey::new(store, format).read(None, &Offloaded::new(), &mut report);
                for line in report.lines {
                    let verdict =
                        if line.verdict == Verdict::Refused { "FAILED".into() } else { line.verdict.to_string() };
                    steps.print(&verdict, &line.what, &line.detail);
                }
            }
        }
    }
    let has_failed = steps.has_failed;
    terminal.line(match has_failed {
        false => "\nThe store is ready for tiered storage.",
        true => "\nThe store cannot be used as it is: see the items marked \"FAILED\".",
    });
    u8::from(has_failed)
}

pub fn store_settings(path: &str, config: &NodeConfig) -> Result<RemoteStorage, String> {
    config.remote_storage().ok_or_else(|| match config.remote_log_storage_system_enable {
        true => format!("{path} configures only a controller, which uses no store; name a broker's file"),
        false => {
            format!("{path} has no tiered storage; set remote.log.storage.system.enable=true and zwirn.remote.storage")
        }
    })
}

pub fn location(settings: &RemoteStorage) -> String {
    format!("{}/{}", settings.backend, settings.key_prefix)
}

/// Prints each step when it ends, because a store that is down takes a while to fail.
struct Steps<'a, 't> {
    terminal: &'a mut Terminal<'t>,
    has_failed: bool,
}

impl Steps<'_, '_> {
    fn print(&mut self, verdict: &str, what: &str, detail: &str) {
        self.has_failed |= verdict == "FAILED";
        self.terminal.line(format_args!("  {verdict:<6}  {what:<8}  {detail}"));
    }

    fn run(&mut self, what: &str, step: impl FnOnce() -> Result<String, StoreError>) -> bool {
        let begun = Instant::now();
        let result = step();
        match &result {
            Ok(detail) => self.print("ok", what, &format!("{detail} ({} ms)", begun.elapsed().as_millis())),
            Err(error) => self.print("FAILED", what, &error.message),
        }
        result.is_ok()
    }
}

fn require(holds: bool, success: &str, failure: &str) -> Result<String, StoreError> {
    if holds { Ok(success.to_owned()) } else { Err(StoreError::new(ErrorKind::Damaged, failure)) }
}

fn try_key_pairs(settings: &RemoteStorage, steps: &mut Steps<'_, '_>) -> Option<Format> {
    let loaded = KeyPairs::load(settings).and_then(|keys| Ok((keys, stores::format(settings)?)));
    let (keys, format) = loaded.map_err(|why| steps.print("FAILED", "keys", &why)).ok()?;
    for pair in &settings.key_pairs {
        steps.run("keys", || {
            let (cipher, data_key, aad) = keys.generate_with(&pair.id)?;
            let plain = keys.open(&data_key, &aad)?.decrypt(cipher.encrypt(b"test")?)?;
            let is_active = settings.active_key_pair.as_ref() == Some(&pair.id);
            let role = if is_active { "encrypts new segments" } else { "decrypts older segments" };
            require(plain == b"test", &format!("the pair {} {role}", pair.id), "a test chunk has changed")
        });
    }
    Some(format)
}

/// Returns whether every step has succeeded.
fn try_object(store: &dyn ObjectStore, prefix: &str, steps: &mut Steps<'_, '_>) -> bool {
    let folder = format!("{prefix}zwirn-check.{}/", random_uuid());
    let key = format!("{folder}test");
    let bytes: Vec<u8> = (0..=250).cycle().take(TEST_OBJECT_BYTES).collect();
    if !steps.run("write", || store.put(&key, &mut &bytes[..]).map(|()| format!("{} bytes to {key}", bytes.len()))) {
        return false;
    }
    let is_read = steps.run("read", || {
        let is_same = store.get(&key, 0..u64::MAX)? == bytes && store.get(&key, 100..200)? == bytes[100..200];
        require(is_same, "the whole object and a range", "the store returns other bytes than it was given")
    });
    let is_listed = steps.run("list", || {
        let expected = [ObjectInfo { key: key.clone(), len: bytes.len() as u64 }];
        require(store.list(&folder, 2)? == expected, "the object is listed", "the listing does not show the new object")
    });
    let is_deleted = steps.run("delete", || {
        store.delete(std::slice::from_ref(&key))?;
        match store.get(&key, 0..1) {
            Err(error) if error.kind != ErrorKind::NotFound => Err(error),
            read => require(read.is_err(), "the object is gone", "the store still returns the deleted object"),
        }
    });
    is_read && is_listed && is_deleted
}

/// Reports whether this node could read a sample of the segments in its store. It changes nothing.
pub fn survey(settings: RemoteStorage, image: Option<&MetadataImage>, offloaded: &Offloaded, report: &mut Report) {
    match stores::format(&settings)
        .and_then(|format| Ok((stores::connect(&settings, &Environment::of_process())?, format)))
    {
        Ok((store, format)) => Survey::new(store, format).read(image, offloaded, report),
        Err(why) => report.refuse("settings", why),
    }
}

/// Returns the names and ids of the topics with `remote.storage.enable=true`.
pub fn tiered_topics(image: &MetadataImage) -> Vec<(&str, Uuid)> {
    image
        .topics
        .values()
        .filter(|topic| image.is_tiered(&topic.name))
        .map(|topic| (topic.name.as_str(), topic.id))
        .collect()
}

struct Survey {
    store: Arc<dyn ObjectStore>,
    segments: SegmentStore,
    prefix: String,
}

/// A segment as its manifest's key describes it, and that key.
type Listed = (RemoteSegment, String);

impl Survey {
    fn new(store: Arc<dyn ObjectStore>, format: Format) -> Survey {
        let prefix = format.key_prefix.clone();
        Survey { segments: SegmentStore::new(Arc::clone(&store), format, 0), store, prefix }
    }

    /// Without the cluster's `image`, the sample consists of the topics that the listing finds first.
    fn read(&self, image: Option<&MetadataImage>, offloaded: &Offloaded, report: &mut Report) {
        let folder = self.prefix.rfind('/').map_or("", |slash| &self.prefix[..=slash]);
        let (listed, at_least) = match self.list(folder) {
            Ok(found) => found,
            Err(error) => return report.refuse("segments", error.message),
        };
        report.ok("segments", format!("{at_least}{} in the store", listed.len()));
        let mut found: BTreeMap<(String, Uuid), Vec<Listed>> = BTreeMap::new();
        for (segment, key) in listed {
            found.entry((segment.topic.clone(), segment.key.topic_id)).or_default().push((segment, key));
        }
        let Some(image) = image else {
            for ((topic, _), listed) in found.iter().take(TOPICS_MAX) {
                self.read_topic(topic, listed, at_least, false, report);
            }
            return;
        };
        let mut foreign = found.keys().filter(|(_, id)| !image.topics.contains_key(id));
        if let Some((topic, id)) = foreign.next() {
            let what = format!(
                "the folder {topic}-{id} and {} more belong to deleted topics or to another cluster, and are left alone; \
                 check that the prefix is this cluster's",
                foreign.count()
            );
            report.note("segments", what);
        }
        let mut topics = tiered_topics(image);
        topics.sort_by_key(|(topic, _)| !offloaded.contains_key(*topic));
        self.find_partitions(&topics, offloaded, report);
        for (topic, id) in topics.iter().take(TOPICS_MAX) {
            match self.list(&format!("{}{topic}-{id}/", self.prefix)) {
                Ok((listed, at_least)) => {
                    self.read_topic(topic, &listed, at_least, offloaded.contains_key(*topic), report)
                }
                Err(error) => return report.refuse(*topic, error.message),
            }
        }
        if topics.len() > TOPICS_MAX {
            report.note("segments", format!("{} more tiered topics were not read", topics.len() - TOPICS_MAX));
        }
    }

    /// Refuses the offloaded partitions that have no object.
    fn find_partitions(&self, topics: &[(&str, Uuid)], offloaded: &Offloaded, report: &mut Report) {
        let mut partitions = topics.iter().flat_map(|(topic, id)| {
            offloaded.get(*topic).into_iter().flatten().map(move |partition| (topic, id, partition))
        });
        let mut missing = Vec::new();
        for (topic, id, partition) in partitions.by_ref().take(PARTITIONS_MAX) {
            match self.store.list(&format!("{}{topic}-{id}/{partition}/", self.prefix), 1) {
                Ok(objects) => missing.extend(objects.is_empty().then(|| format!("{topic}-{partition}"))),
                Err(error) => return report.refuse(*topic, error.message),
            }
        }
        if let Some(first) = missing.first() {
            let more = if missing.len() > 1 { format!(" and {} more", missing.len() - 1) } else { String::new() };
            let what = format!(
                "the store has no object for the offloaded records of {first}{more}; check the bucket and the prefix, unless custom \
                 metadata name an earlier prefix"
            );
            report.lose("tiered-topics", "partitions", what);
        }
        if let more @ 1.. = partitions.count() {
            report.note("partitions", format!("the objects of {more} more partitions were not looked for"));
        }
    }

    /// Returns the segments in a folder, and the words that qualify their number if there may be more.
    fn list(&self, folder: &str) -> Result<(Vec<Listed>, &'static str), StoreError> {
        let objects = self.store.list(folder, LISTED_MAX)?;
        let at_least = if objects.len() == LISTED_MAX { "at least " } else { "" };
        let listed = |object: ObjectInfo| Some((parse_key(object.key.strip_prefix(&self.prefix)?)?, object.key));
        Ok((objects.into_iter().filter_map(listed).collect(), at_least))
    }

    fn read_topic(&self, topic: &str, listed: &[Listed], at_least: &str, is_offloaded: bool, report: &mut Report) {
        if listed.is_empty() && is_offloaded {
            return report.lose("tiered-topics", topic, "has offloaded records, but no manifest here");
        } else if listed.is_empty() {
            return report
                .note(topic, "has no segment here: either none was copied yet, or the bucket or the prefix is wrong");
        }
        // The first and the last segment are the most likely to differ in their format and their key pair.
        let mut sample: Vec<usize> =
            (0..SEGMENTS_PER_TOPIC).map(|nth| nth * (listed.len() - 1) / (SEGMENTS_PER_TOPIC - 1)).collect();
        sample.dedup();
        let mut readable = 0;
        for (segment, key) in sample.iter().map(|index| &listed[*index]) {
            match self.verify(segment.clone(), key) {
                Ok(()) => readable += 1,
                // The plugin could not read these either. An interrupted copy or a running deletion leaves them.
                Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Damaged) => {
                    report.note(topic, format!("a segment is incomplete or damaged: {error}"));
                }
                Err(error) => return report.refuse(topic, error.message),
            }
        }
        if readable > 0 {
            report.ok(topic, format!("{at_least}{} segments; a sample of {readable} is readable", listed.len()));
        } else if is_offloaded {
            report.lose("tiered-topics", topic, "has offloaded records, and no sampled segment is readable");
        }
    }

    /// The manifest stands in for the segment's metadata. If it is unreadable, the verification says why.
    fn verify(&self, mut segment: RemoteSegment, key: &str) -> Result<(), StoreError> {
        let manifest: Value = serde_json::from_slice(&self.store.get(key, 0..MANIFEST_BYTES_MAX)?).unwrap_or_default();
        let metadata = &manifest["remoteLogSegmentMetadata"];
        let size = manifest["chunkIndex"]["originalFileSize"].as_u64();
        segment.size = size.and_then(|size| size.try_into().ok()).unwrap_or_default();
        segment.end = Offset(metadata["endOffset"].as_i64().unwrap_or(segment.start.0).saturating_add(1));
        let entry = |(epoch, start): (&String, &Value)| {
            Some(EpochEntry { epoch: LeaderEpoch(epoch.parse().ok()?), start_offset: Offset(start.as_i64()?) })
        };
        segment.epochs = metadata["segmentLeaderEpochs"].as_object().into_iter().flatten().filter_map(entry).collect();
        segment.epochs.sort_by_key(|entry| entry.epoch);
        self.segments.verify(&segment, Depth::Objects)
    }
}

/// Parses `<topic>-<topic id>/<partition>/<start>-<segment id>.rsm-manifest`.
fn parse_key(key: &str) -> Option<RemoteSegment> {
    let [folder, partition, name] = key.strip_suffix(MANIFEST_SUFFIX)?.split('/').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (topic, topic_id) = folder.split_at_checked(folder.len().checked_sub(ID_CHARS)?)?;
    let (start, id) = name.split_once('-')?;
    Some(RemoteSegment {
        topic: topic.strip_suffix('-').filter(|topic| !topic.contains(char::is_control))?.to_owned(),
        key: PartitionKey { topic_id: Uuid::parse(topic_id)?, partition: partition.parse().ok()? },
        id: Uuid::parse(id)?,
        start: Offset(start.parse().ok()?),
        end: Offset(0),
        broker: NodeId::NONE,
        copied_ms: 0,
        max_timestamp: -1,
        epochs: Vec::new(),
        size: 0,
        custom: None,
        may_have_aborts: true,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use storage::real::RealDisk;
    use storage::{Disk, ExportedSegment, OpenMode};

    use super::*;
    use crate::storage::check::tests::Copy;

    /// A node of Apache Kafka with a tiered topic, and a store with one encrypted segment of that topic.
    struct TieredNode {
        data: Copy,
        dir: PathBuf,
    }

    impl TieredNode {
        fn new(name: &str) -> TieredNode {
            let dir = std::env::temp_dir().join(format!("zwirn-remote-{name}-{}", std::process::id()));
            fs::create_dir_all(&dir).unwrap();
            let node = TieredNode { data: Copy::new(name).with_tiered_topic(), dir };
            let config = crate::storage::parse(&node.properties(&encryption("public.pem")), "test").unwrap();
            let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../storage/tests/golden/epochs");
            let source = ExportedSegment {
                batches: storage::ExportedBatches::File {
                    file: RealDisk::default().open(&golden.join("00000000000000000000.log"), OpenMode::Read).unwrap(),
                    position: 0,
                },
                size: 750,
                max_timestamp: 0,
                has_placeholders: false,
                offset_index: Vec::new(),
                time_index: fs::read(golden.join("00000000000000000000.timeindex")).unwrap(),
                snapshot: fs::read(golden.join("00000000000000000010.snapshot")).unwrap(),
                epochs: fs::read(golden.join("leader-epoch-checkpoint")).unwrap(),
                txn_index: Vec::new(),
            };
            let epochs = [(0, 0), (1, 4), (2, 8)];
            let segment = RemoteSegment {
                end: Offset(10),
                size: source.size,
                epochs: epochs
                    .map(|(epoch, at)| EpochEntry { epoch: LeaderEpoch(epoch), start_offset: Offset(at) })
                    .into(),
                ..parse_key(&manifest()).unwrap()
            };
            stores::open(&config, 0).unwrap().unwrap().upload(&segment, &source).unwrap();
            node
        }

        fn properties(&self, more: &str) -> String {
            format!(
                "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@127.0.0.1:9093\n\
                 listeners=PLAINTEXT://:9092,CONTROLLER://:9093\ncontroller.listener.names=CONTROLLER\nlog.dirs={}\n\
                 remote.log.storage.system.enable=true\nremote.log.storage.manager.class.name={}\n\
                 rsm.config.storage.backend.class=io.aiven.kafka.tieredstorage.storage.filesystem.FileSystemStorage\n\
                 rsm.config.storage.root={}\nrsm.config.key.prefix=kafka/one-\n{more}",
                self.data.0.display(),
                metadata::config::AIVEN_PLUGIN,
                self.dir.display()
            )
        }

        #[track_caller]
        fn expect(&self, command: &str, more: &str, code: u8, lines: &[&str]) {
            let path = self.dir.join("server.properties").display().to_string();
            fs::write(&path, self.properties(more)).unwrap();
            let words: Vec<String> = command.split(' ').chain(["-c", &path]).map(str::to_owned).collect();
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let found =
                (crate::find(&words[0]).unwrap().main)(&words[1..], &mut Terminal { out: &mut out, err: &mut err });
            let text = String::from_utf8([out, err].concat()).unwrap();
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(found == code && lines.iter().all(|line| words.contains(line)), "{command}: {found}\n{text}");
        }
    }

    impl Drop for TieredNode {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.dir));
        }
    }

    fn manifest() -> String {
        format!("disk-epochs-{0}/0/00000000000000000000-{0}{MANIFEST_SUFFIX}", Uuid::ONE)
    }

    fn encryption(public: &str) -> String {
        let (keys, prefix) = (concat!(env!("CARGO_MANIFEST_DIR"), "/../stores/tests/keys"), "rsm.config.encryption");
        format!(
            "{prefix}.enabled=true\n{prefix}.key.pair.id=k\n{prefix}.key.pairs=k\n\
             {prefix}.key.pairs.k.public.key.file={keys}/{public}\n{prefix}.key.pairs.k.private.key.file={keys}/private.pem\n"
        )
    }

    #[test]
    fn the_check_tries_each_step_and_leaves_nothing_behind() {
        let (node, command) = (TieredNode::new("remote-check"), "storage remote check");
        let steps =
            ["ok keys the pair k encrypts", "ok write", "ok read", "ok list", "ok delete", "ok disk-epochs 1 segments"];
        node.expect(command, &encryption("public.pem"), 0, &steps);
        assert_eq!(fs::read_dir(node.dir.join("kafka")).unwrap().count(), 1);
        node.expect(command, &encryption("other-public.pem"), 1, &["FAILED keys", "ok delete"]);
        node.expect(command, "", 1, &["ok delete", "FAILED disk-epochs"]);
        let unmounted = format!("rsm.config.storage.root={}/gone", node.dir.display());
        node.expect(command, &unmounted, 1, &["FAILED write", "mount or create it"]);
        node.expect(command, "remote.log.storage.system.enable=false", 1, &["has no tiered storage"]);
        node.expect("storage remote", "", 1, &["the command is remote check"]);
    }

    #[test]
    fn a_takeover_needs_the_objects_of_a_log_that_has_offloaded_records() {
        let (node, keys) = (TieredNode::new("remote-offloaded"), encryption("public.pem"));
        let log = node.data.0.join("disk-epochs-0");
        for suffix in ["log", "index", "timeindex"] {
            fs::remove_file(log.join(format!("{:020}.{suffix}", 0))).unwrap();
            fs::write(log.join(format!("{:020}.{suffix}", 10)), "").unwrap();
        }
        node.expect("takeover check", &keys, 0, &["ok disk-epochs 1 segments"]);
        let elsewhere = format!("{keys}rsm.config.key.prefix=kafka/two-");
        node.expect("takeover check", &elsewhere, 1, &["REFUSED partitions", "records of disk-epochs-0;"]);
        node.expect("takeover check --accept tiered-topics", &elsewhere, 0, &["note partitions accepted"]);
        fs::remove_file(node.dir.join(format!("kafka/one-{}", manifest().replace(MANIFEST_SUFFIX, ".log")))).unwrap();
        node.expect("takeover check", &keys, 1, &["no sampled segment is readable"]);
        fs::remove_file(node.dir.join(format!("kafka/one-{}", manifest()))).unwrap();
        node.expect("takeover check", &keys, 1, &["no manifest here"]);
    }

    #[test]
    fn a_takeover_reads_the_store() {
        let (node, keys) = (TieredNode::new("remote-takeover"), encryption("public.pem"));
        for command in ["takeover check", "storage check"] {
            node.expect(
                command,
                &keys,
                0,
                &["ok tiered topics 1", "ok disk-epochs 1 segments; a sample of 1 is readable"],
            );
            node.expect(command, "", 1, &["REFUSED disk-epochs"]);
        }
        let check =
            |more: &str, code, lines: &[&str]| node.expect("takeover check", &format!("{keys}{more}"), code, lines);
        check("rsm.config.key.prefix=kafka/two-", 0, &["note disk-epochs has no segment here"]);
        check("remote.log.storage.manager.class.name=x.Y", 1, &["is x.Y and not io.aiven", "[tiered-topics]"]);
        let path = node.dir.join(format!("kafka/one-{}", manifest()));
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace(r#""version":"1""#, r#""version":"2""#)).unwrap();
        check("", 1, &["REFUSED disk-epochs", "upgrade this node"]);
        fs::write(&path, &text[..100]).unwrap();
        check("", 0, &["note disk-epochs a segment is incomplete or damaged"]);
        let foreign = node.dir.join(format!("kafka/one-other-{}/0", random_uuid()));
        fs::rename(path.parent().unwrap(), fs::create_dir_all(&foreign).map(|()| &foreign).unwrap()).unwrap();
        check("", 0, &["belong to deleted topics or to another cluster"]);
    }
}
