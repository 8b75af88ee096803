//! The checkers of the quorum faults.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use broker::Node;
use metadata::{MetadataDelta, MetadataImage};
use protocol::messages::MetadataRecord;
use raft::MetadataCopy;
use storage::DiskRef;

use super::Case;
use super::case::LATE_TOPIC;
use super::faults::Fault;
use crate::checkers::Violations;
use crate::checkers::quorum::QuorumRecords;
use crate::durability::ledger::{Ledger, RecordIds, describe, in_file};
use crate::durability::rig::{METADATA_DIR, METADATA_LOG, Rig, STEP_MS, TOPIC};

const HEAL_MS: i64 = 20_000;
/// Retention and the deletion of files both run within this time.
const DELETION_MS: i64 = 2_500;
/// A node that gets more responses in one step sends its requests in a loop.
const RESPONSES_MAX: u32 = 500;
/// docs/disasters.md lists these reasons for a node to stop, or to refuse to start.
const DOCUMENTED_STOPS: [&str; 2] =
    ["No other voter has these records", "but this node has committed records up to offset"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Every active controller has the committed topics and settings.
    Committed,
    /// A disk that has them after the damage still has them at the end, or another disk does.
    LastCopy,
    /// All nodes have the same batch at each committed offset, and the same image there.
    History,
    /// No broker deletes a record.
    Records,
    /// No broker renames a log to `-stray`, or moves records to the quarantine.
    SetAside,
    /// The cluster heals, and no node stops, while a majority of the voters is intact.
    Stalled,
    /// A healed cluster serves its clients, and a node stops only for a documented reason.
    Service,
    /// No node repeats a request without a pause.
    BusyLoop,
}

pub struct Finding {
    pub check: Check,
    /// This is `None` for a finding about the whole cluster.
    node: Option<i32>,
    pub fault: Option<Fault>,
    /// The node's disk had the committed metadata after the damage.
    pub has_copy: bool,
    pub what: String,
}

pub struct Judge {
    /// The controller's image after the last changes.
    committed: MetadataImage,
    ledger: Ledger,
    /// The records on each node after the last changes.
    records: BTreeMap<i32, RecordIds>,
    batches: QuorumRecords,
    /// The first image that any node had at each offset.
    images: BTreeMap<i64, MetadataImage>,
    /// The offset and high watermark at which each node was last checked.
    checked: BTreeMap<i32, (i64, i64)>,
    /// The number of responses that each node has received in this step.
    responses: Rc<RefCell<BTreeMap<i32, u32>>>,
    victims: BTreeMap<i32, Fault>,
    /// The nodes whose disks had the committed metadata after the damage.
    holders: Vec<i32>,
    findings: Vec<Finding>,
}

fn running(rig: &Rig) -> impl Iterator<Item = (i32, &Node)> {
    rig.cluster.members.iter().filter_map(|(id, member)| Some((*id, member.node.as_ref()?)))
}

pub fn active_controller(rig: &Rig) -> Option<i32> {
    running(rig).find(|(_, node)| node.status().active_controller).map(|(id, _)| id)
}

impl Judge {
    pub fn new(rig: &Rig, ledger: Ledger) -> Judge {
        let (_, controller) = running(rig).find(|(_, node)| node.status().active_controller).expect("a controller");
        let committed = controller.image().clone();
        assert_eq!(committed.topic_configs(TOPIC).expect("a topic")["retention.ms"], "-1");
        let mut judge = Judge {
            committed,
            ledger,
            records: rig.cluster.members.keys().map(|id| (*id, records_on(rig, *id, is_in_log))).collect(),
            batches: QuorumRecords::default(),
            images: BTreeMap::new(),
            checked: BTreeMap::new(),
            responses: Rc::default(),
            victims: BTreeMap::new(),
            holders: Vec::new(),
            findings: Vec::new(),
        };
        judge.observe(rig);
        judge
    }

    pub fn on_damage(&mut self, rig: &mut Rig, victims: BTreeMap<i32, Fault>) {
        self.victims = victims;
        self.holders = rig.cluster.members.keys().copied().filter(|id| self.is_on_disk(rig, *id)).collect();
        self.checked.clear();
        let responses = self.responses.clone();
        // The clock stands still while a node is busy. An unreadable response makes it back off, so that the case can end.
        rig.cluster.tamper = Some(Box::new(move |id, frame| {
            if *responses.borrow_mut().entry(id).and_modify(|count| *count += 1).or_default() > RESPONSES_MAX {
                frame.clear();
            }
        }));
    }

    /// Keeps the first finding of each check on each node.
    fn report(&mut self, check: Check, node: impl Into<Option<i32>>, what: String) {
        let node = node.into();
        if !self.findings.iter().any(|finding| (finding.check, finding.node) == (check, node)) {
            let fault = node.and_then(|id| self.victims.get(&id).copied());
            let has_copy = node.is_some_and(|id| self.holders.contains(&id));
            let what = node.map_or("the cluster ".into(), |id| format!("node {id} ")) + &what;
            self.findings.push(Finding { check, node, fault, has_copy, what });
        }
    }

    /// Whether the image has the committed topics, with their ids and settings.
    fn is_complete(&self, image: &MetadataImage) -> bool {
        [TOPIC, LATE_TOPIC].into_iter().all(|topic| {
            image.topic_ids.get(topic) == self.committed.topic_ids.get(topic)
                && image.topic_configs(topic) == self.committed.topic_configs(topic)
        })
    }

    /// Whether `zwirn metadata recover` would find them in this node's copy.
    fn is_on_disk(&self, rig: &Rig, id: i32) -> bool {
        let disk: DiskRef = Arc::new(rig.disk(id));
        let Ok(copy) = MetadataCopy::read(&disk, Path::new(METADATA_LOG)) else { return false };
        let (mut image, mut delta) = (MetadataImage::default(), MetadataDelta::default());
        let mut records = copy.records.iter().map(|bytes| MetadataRecord::decode(bytes).expect("an intact record"));
        records.all(|record| image.apply(&record, &mut delta).is_ok()) && self.is_complete(&image)
    }

    fn observe(&mut self, rig: &Rig) {
        for (id, _) in self.responses.take().into_iter().filter(|(_, count)| *count > RESPONSES_MAX) {
            self.report(Check::BusyLoop, id, "sends requests without a pause".into());
        }
        for (id, node) in running(rig) {
            let (status, image) = (node.status(), node.image());
            if status.active_controller && !self.is_complete(image) {
                self.report(Check::Committed, id, "is the active controller, and lacks committed metadata".into());
            }
            let offset = status.metadata_offset;
            let position = (offset, status.quorum.high_watermark);
            if self.checked.insert(id, position) == Some(position) {
                continue;
            }
            // A complete controller that comes after a fork has the right history, although the judge saw the other one first.
            let culprit = (!status.active_controller || !self.is_complete(image)).then_some(id);
            let mut violations = Violations::default();
            self.batches.check(&status, &rig.disk(id), METADATA_LOG, &mut violations);
            if !violations.is_empty() {
                self.report(Check::History, culprit, "has another batch at a committed offset".into());
            }
            if offset >= 0 && self.images.entry(offset).or_insert_with(|| image.clone()) != image {
                self.report(Check::History, culprit, format!("has another image at offset {offset}"));
            }
        }
    }

    /// Runs the cluster under the checkers until the condition holds, and returns false if the time ends first.
    pub fn watch(&mut self, rig: &mut Rig, ms: i64, holds: impl Fn(&Judge, &Rig) -> bool) -> bool {
        (0..ms / STEP_MS).any(|_| {
            rig.run(STEP_MS);
            self.observe(rig);
            holds(self, rig)
        })
    }

    fn is_healed(&self, rig: &Rig) -> bool {
        running(rig).filter(|(_, node)| self.is_complete(node.image())).count() == rig.cluster.members.len()
            && active_controller(rig).is_some()
            && rig.cluster.is_ready()
            && rig.is_healthy()
    }

    pub fn finish(mut self, rig: &mut Rig, case: &Case) -> Vec<Finding> {
        let is_healed = self.watch(rig, HEAL_MS, Judge::is_healed);
        self.watch(rig, DELETION_MS, |_, _| false);
        if is_healed {
            self.check_service(rig, case);
        } else if case.has_intact_majority() {
            self.report(Check::Stalled, None, format!("does not heal; {}", describe(rig)));
        }
        for (id, reason) in rig.cluster.fatal.clone().into_iter().flatten() {
            if !DOCUMENTED_STOPS.iter().any(|known| reason.contains(known)) {
                self.report(Check::Service, id, format!("has stopped: {reason}"));
            } else if case.has_intact_majority() {
                self.report(Check::Stalled, id, format!("has stopped: {reason}"));
            }
        }
        self.check_disks(rig);
        self.findings
    }

    /// A healed cluster serves every record and commits a change. It also survives the loss of its active controller.
    fn check_service(&mut self, rig: &mut Rig, case: &Case) {
        if let Err(problem) = self.ledger.check_all_served(rig) {
            self.report(Check::Service, None, format!("fails its readers: {problem}"));
        }
        // A dynamic quorum does not count a voter with a new directory id until an operator has added it.
        let has_lost_voter = case.quorum.is_dynamic() && case.voters_with(|fault| fault == Fault::NewDisk) > 0;
        if let Some(id) = active_controller(rig).filter(|_| !case.quorum.has_one_voter() && !has_lost_voter) {
            rig.cluster.kill(id);
            self.watch(rig, HEAL_MS, |_, rig| active_controller(rig).is_some());
        }
        rig.create("new", &[1, 2], &[]);
        if !self.watch(rig, HEAL_MS, |_, rig| running(rig).all(|(_, node)| node.image().topic("new").is_some())) {
            self.report(Check::Service, None, "does not bring a new topic to every node".into());
        }
    }

    fn check_disks(&mut self, rig: &Rig) {
        if !self.holders.is_empty() && !rig.cluster.members.keys().any(|id| self.is_on_disk(rig, *id)) {
            self.report(Check::LastCopy, self.holders[0], "had the committed metadata, and no node has them".into());
        }
        for (id, before) in std::mem::take(&mut self.records) {
            let (in_logs, set_aside) = (records_on(rig, id, is_in_log), records_on(rig, id, is_set_aside));
            let deleted = before.iter().filter(|record| !in_logs.contains(record) && !set_aside.contains(record));
            let deleted: Vec<_> = deleted.collect();
            if !deleted.is_empty() {
                self.report(Check::Records, id, format!("has deleted the records {deleted:?}"));
            }
            if !set_aside.is_empty() {
                self.report(Check::SetAside, id, format!("has set the records {set_aside:?} aside"));
            }
        }
    }
}

fn is_in_log(path: &str) -> bool {
    path.contains("-0/") && path.ends_with(".log")
}

fn is_set_aside(path: &str) -> bool {
    path.ends_with(".records") || (path.contains("-stray/") && path.ends_with(".log"))
}

/// The records in the selected files of a node's log directories.
fn records_on(rig: &Rig, id: i32, is_wanted: fn(&str) -> bool) -> RecordIds {
    let disk = rig.disk(id);
    let files = disk.paths().into_iter().filter(|path| !path.starts_with(METADATA_DIR));
    let files = files.filter(|path| is_wanted(&path.to_string_lossy()));
    files.flat_map(|path| in_file(&disk, &path)).map(|(record, _)| record).collect()
}
