//! Work that may block or take long. The node hands it to its driver, which returns the output.

use std::io;
use std::path::Path;
use std::sync::Arc;

use metadata::config::Trial;
use protocol::Offset;
use security::external::Verdict;
use security::sasl::{Answered, Answering, Mechanism};
use security::scram::Credential;
use security::tokens::CredentialWork;
use storage::compare::{Comparison, DigestRead};
use storage::rebuild::{ProducerReplay, Rebuild, RebuildStep, ReplayStep, SourceAnswer, SourceRead};
use storage::scrub::{CheckResult, Patch, PatchResult, SegmentCheck};
use storage::{
    CleanStep, CleanWork, ColdRead, FlushWork, Log, NewLog, NewLogs, ReadWork, StorageError, TruncationWork,
    WriteOutput, WriteWork,
};

use super::{BatchValidation, ConnId, Effect, LinkId, PatternMatch};

/// Tells the node where a piece of work's output belongs. It means nothing to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkId(pub(crate) Owner);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The node keeps the purpose under this number.
    Task(u64),
    Write(WriteId),
    /// The work is a step of a client's login.
    Connection(ConnId),
    /// The work is a step of this node's login to another.
    Link(LinkId),
}

/// Identifies a running [`WriteWork`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteId {
    /// Index into the node's log directories.
    pub dir: usize,
    pub number: u64,
}

impl Owner {
    pub fn run(self, work: Work) -> Effect {
        Effect::Run { id: WorkId(self), work }
    }
}

pub enum Work {
    Job(Job),
    /// The driver checks that it could open these listeners and use these keys, and changes nothing. It opens and closes its
    /// real listeners when the node's configuration changes.
    TryConfig(Trial),
    /// The driver has an OAuth server or Kerberos verify a client's login message. It keeps the state of the exchange until the
    /// connection closes.
    VerifyLogin {
        conn: ConnId,
        listener: String,
        mechanism: Mechanism,
        message: Vec<u8>,
    },
    /// The driver computes this node's next message in an OAUTHBEARER or Kerberos login to `host`. `message` is the peer's last
    /// one, or `None` at the start.
    ContinueLogin {
        link: LinkId,
        listener: String,
        host: String,
        message: Option<Vec<u8>>,
    },
}

/// Work that needs nothing from the driver but a thread.
pub enum Job {
    /// Queued appends. They are usually quick, so the driver may run them on its own thread once it has released the node.
    Write(WriteWork),
    Flush(FlushWork),
    Read(ReadWork),
    /// Reads from the logs of one directory.
    ColdReads(Vec<ColdRead>),
    Truncate(Box<TruncationWork>),
    /// One step of a compaction. All such jobs together have to keep to `log.cleaner.io.max.bytes.per.second`.
    Clean(Box<CleanWork>),
    CreateLogs(Box<NewLogs>),
    /// One step of the scrub. Each log directory has at most one at a time.
    Scrub(Vec<SegmentCheck>),
    Digest(Box<DigestRead>),
    /// Merges the latest digest into a comparison of replicas.
    Merge(Box<Comparison>),
    Patch(Box<Patch>),
    /// One step of the replacement of damaged segments.
    Rebuild(Box<Rebuild>),
    /// Reads batches for another replica's repair.
    ReadForRepair(Box<SourceRead>),
    ScrubMetadata(Box<raft::FileCheck>),
    QuarantineMoved(Box<storage::disposal::MovedLog>),
    /// Lists the stray logs of these log directories.
    ListStrays(storage::DiskRef, Vec<std::path::PathBuf>),
    /// One step of the replay after a repair.
    Replay(Box<ProducerReplay>),
    Producers(Box<ProducerWork>),
    /// One step of a validation. It can take a few hundred MiB, so the driver runs one at a time.
    Validate(Box<BatchValidation>),
    /// It can take as much, and so takes turns with the validations.
    EncodeDeadLetters(DeadLetterEncoding),
    Match(Box<PatternMatch>),
    /// It may wait for the object store for minutes. The node limits how many run at once.
    Remote(Arc<remote::SegmentStore>, Box<tiering::Job>),
    /// Derives the SCRAM credential of a delegation token.
    DeriveCredential(Box<CredentialWork>),
    /// Computes this node's proof in a SCRAM login.
    ProveScram(Box<Answering>),
}

/// Moves idle producers between the memory and one log directory.
pub struct ProducerWork {
    pub(crate) disk: storage::DiskRef,
    pub(crate) root: std::path::PathBuf,
    pub(crate) recalls: Vec<(protocol::PartitionKey, storage::Recall)>,
    pub(crate) forgettings: Vec<(protocol::PartitionKey, storage::Forgetting)>,
}

impl ProducerWork {
    /// A recall keeps its own error.
    fn run(&mut self) -> io::Result<()> {
        self.recalls.iter_mut().for_each(|(_, recall)| recall.run());
        if self.forgettings.is_empty() {
            return Ok(());
        }
        let mut file = storage::ForgottenFile::create(&*self.disk, &self.root)?;
        self.forgettings.iter_mut().try_for_each(|(_, work)| work.run(&mut file))
    }
}

pub type DeadLetterEncoding = Box<dyn FnOnce() -> EncodedDeadLetters + Send + Sync>;

/// One batch for a dead-letter topic.
pub struct EncodedDeadLetters {
    /// This is empty if no offset has a record.
    pub bytes: Vec<u8>,
    pub count: i32,
    /// The batch settles all dead letters below this offset.
    pub end: Offset,
    /// About how many bytes of originals the encoding has decoded.
    pub decoded_bytes: usize,
}

pub enum Output {
    Write(WriteOutput),
    Flush(io::Result<()>),
    Read(io::Result<Vec<u8>>),
    ColdReads(Vec<ColdRead>),
    Truncate(Box<TruncationWork>),
    Clean(Box<CleanWork>, io::Result<CleanStep>),
    Logs(Vec<(NewLog, Result<Log, StorageError>)>),
    Scrub(Vec<CheckResult>),
    ScrubMetadata(Box<raft::FileCheck>, io::Result<u64>),
    Digest(Box<DigestRead>),
    Merge(Box<Comparison>),
    Patch(Box<PatchResult>),
    Rebuild(Box<Rebuild>, io::Result<RebuildStep>),
    ReadForRepair(io::Result<Box<SourceAnswer>>),
    QuarantineMoved(Box<storage::disposal::MovedLog>, io::Result<Vec<storage::quarantine::Entry>>),
    Strays(io::Result<Vec<(usize, storage::StrayLog)>>),
    Replay(Box<ProducerReplay>, io::Result<ReplayStep>),
    Producers(Box<ProducerWork>, io::Result<()>),
    Validate(Box<BatchValidation>),
    DeadLetters(EncodedDeadLetters),
    Match(Option<Vec<String>>),
    Remote(Box<tiering::JobResult>),
    Credential(Box<(CredentialWork, Credential)>),
    ScramProof(Box<Answered>),
    /// The error is shown to the client that asked for the change.
    Trial(Result<(), String>),
    Verdict(Verdict),
    /// `None` means that the login is complete.
    LoginMessage(Result<Option<Vec<u8>>, String>),
}

impl Job {
    /// A path on the disk that the job waits for, if there is one.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Job::Write(work) => Some(work.path()),
            Job::Flush(work) => Some(work.path()),
            Job::Read(work) => Some(&work.path),
            Job::ColdReads(reads) => reads.first().map(ColdRead::path),
            Job::Truncate(work) => Some(work.path()),
            Job::CreateLogs(work) => work.path(),
            Job::Scrub(checks) => checks.first().map(SegmentCheck::path),
            Job::ScrubMetadata(check) => Some(check.path()),
            Job::Digest(read) => Some(read.path()),
            Job::Patch(patch) => Some(patch.path()),
            Job::Rebuild(work) => Some(work.path()),
            Job::ReadForRepair(read) => Some(read.path()),
            Job::QuarantineMoved(log) => Some(&log.dir),
            Job::ListStrays(_, dirs) => dirs.first().map(|dir| dir.as_path()),
            Job::Replay(replay) => Some(replay.path()),
            Job::Producers(work) => Some(&work.root),
            _ => None,
        }
    }

    /// Runs the job on the calling thread, without a rate limit.
    pub fn run(self) -> Output {
        match self {
            Job::Write(work) => Output::Write(work.run()),
            Job::Flush(work) => Output::Flush(work.run()),
            Job::Read(work) => Output::Read(work.run()),
            Job::ColdReads(mut reads) => {
                ColdRead::run_all(&mut reads);
                Output::ColdReads(reads)
            }
            Job::Truncate(mut work) => {
                work.run();
                Output::Truncate(work)
            }
            Job::Clean(mut work) => {
                let result = work.run(&mut |_| {});
                Output::Clean(work, result)
            }
            Job::CreateLogs(work) => Output::Logs(work.run()),
            Job::Scrub(checks) => Output::Scrub(checks.into_iter().map(SegmentCheck::run).collect()),
            Job::ScrubMetadata(mut check) => {
                let result = check.step();
                Output::ScrubMetadata(check, result)
            }
            Job::Digest(mut read) => {
                read.run();
                Output::Digest(read)
            }
            Job::Merge(mut comparison) => {
                comparison.advance();
                Output::Merge(comparison)
            }
            Job::Patch(patch) => Output::Patch(Box::new(patch.run())),
            Job::Rebuild(mut work) => {
                let step = work.run();
                Output::Rebuild(work, step)
            }
            Job::QuarantineMoved(log) => {
                let result = log.quarantine_tail();
                Output::QuarantineMoved(log, result)
            }
            Job::ListStrays(disk, dirs) => Output::Strays(storage::StrayLog::list_adoptable(&disk, &dirs)),
            Job::ReadForRepair(read) => Output::ReadForRepair(read.run().map(Box::new)),
            Job::Replay(mut replay) => {
                let step = replay.run();
                Output::Replay(replay, step)
            }
            Job::Producers(mut work) => {
                let result = work.run();
                Output::Producers(work, result)
            }
            Job::Validate(mut work) => {
                work.step(|| true);
                Output::Validate(work)
            }
            Job::EncodeDeadLetters(work) => Output::DeadLetters(work()),
            Job::Match(work) => Output::Match(work.run()),
            Job::Remote(store, job) => Output::Remote(Box::new(job.run(&store))),
            Job::DeriveCredential(work) => {
                let credential = work.run();
                Output::Credential(Box::new((*work, credential)))
            }
            Job::ProveScram(work) => Output::ScramProof(Box::new(work.run())),
        }
    }
}
