//! Starts decoder processes, and replaces those that die.
//!
//! A process may use exactly the memory that it holds a lease for. Requests share processes of the smallest size. If one dies,
//! the request starts a larger one for itself, until half of the budget is reached. Only then does the call fail.

use std::collections::BTreeSet;
use std::io::{self, BufReader, BufWriter, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::Launcher;
use super::message::{self, Field, Fields, operation};
use crate::memory::{Account, Lease, lock};
use crate::schema::{SchemaId, Source};

/// The program and its allocator take half of this.
const MEMORY_BYTES_FIRST: usize = 8 << 20;
const MEMORY_FACTOR: usize = 4;
/// A process that is silent for this long is killed.
const TIMEOUT: Duration = Duration::from_secs(20);
/// After this many failed calls, the request gets no further process.
const FAILURES_MAX: usize = 8;

/// One request decodes at most this much.
const REQUEST_BYTES_MAX: usize = 256 << 20;

type IdleProcesses = Mutex<Vec<Process>>;

/// The shared processes. They end with the last request that reads records. Every call happens during a turn of the search
/// budget, so there are no more of them than turns.
pub struct ProcessPool {
    launcher: Launcher,
    idle: Mutex<Weak<IdleProcesses>>,
}

/// One request's access to decoder processes.
pub struct Sandbox {
    launcher: Launcher,
    pub account: Arc<Account>,
    idle: Arc<IdleProcesses>,
    /// A process above the smallest size.
    own: Option<Process>,
    failures: usize,
    /// The bytes of output so far, including that of failed attempts.
    pub spent: usize,
}

/// The fields are dropped in this order, so the memory returns after the process has ended.
struct Process {
    input: BufWriter<UnixStream>,
    output: BufReader<UnixStream>,
    schemas: BTreeSet<SchemaId>,
    _child: Box<dyn Send>,
    memory: Lease,
}

/// A successful reply.
pub struct Reply {
    body: Vec<u8>,
    pub lease: Lease,
}

impl Reply {
    pub fn fields(&self) -> Fields<'_> {
        let mut fields = Fields(&self.body);
        fields.nth(1);
        fields
    }
}

impl ProcessPool {
    pub fn new(launcher: Launcher) -> ProcessPool {
        ProcessPool { launcher, idle: Mutex::default() }
    }

    pub(super) fn sandbox(&self, account: Arc<Account>) -> Sandbox {
        let mut shared = lock(&self.idle);
        let idle = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&idle);
        Sandbox { launcher: self.launcher, account, idle, own: None, failures: 0, spent: 0 }
    }
}

impl Sandbox {
    pub fn is_exhausted(&self) -> bool {
        self.failures >= FAILURES_MAX || self.spent >= REQUEST_BYTES_MAX
    }

    /// Sends a request to a process that has the `schemas`. Without a request, it only loads them.
    pub fn call(&mut self, schemas: &[&Source], request: &[Field<'_>]) -> Result<Reply, String> {
        if self.failures >= FAILURES_MAX {
            return Err(format!("the decoder has failed {FAILURES_MAX} times in this request"));
        }
        if self.spent >= REQUEST_BYTES_MAX {
            return Err("the request has used up its budget for decoding".to_owned());
        }
        let mut running = self.own.take().or_else(|| lock(&self.idle).pop());
        let (mut memory_bytes, memory_bytes_max) = (MEMORY_BYTES_FIRST, self.account.limit() / 2);
        let why = loop {
            let mut process = match running.take().map_or_else(|| self.launch(memory_bytes), Ok) {
                Ok(process) => process,
                Err(why) => break why,
            };
            memory_bytes = process.memory.bytes();
            match self.attempt(&mut process, schemas, request) {
                Ok(reply) if memory_bytes == MEMORY_BYTES_FIRST => {
                    process.memory.detach();
                    lock(&self.idle).push(process);
                    return reply;
                }
                Ok(reply) => {
                    self.own = Some(process);
                    return reply;
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    self.failures = FAILURES_MAX;
                    break format!("the decoder has not answered for {} s", TIMEOUT.as_secs());
                }
                Err(error) if error.kind() == ErrorKind::OutOfMemory => break error.to_string(),
                Err(_) if memory_bytes >= memory_bytes_max => {
                    let mib = memory_bytes >> 20;
                    break format!(
                        "the decoder has crashed or needs more than {mib} MiB, half of the page's memory budget"
                    );
                }
                Err(_) => {
                    // The lost work counts against the rate of searches.
                    self.spent += memory_bytes;
                    memory_bytes = (memory_bytes * MEMORY_FACTOR).min(memory_bytes_max);
                }
            }
        };
        self.failures += 1;
        Err(why)
    }

    fn launch(&self, memory_bytes: usize) -> Result<Process, String> {
        let memory = self.account.lease(memory_bytes).map_err(|shortage| shortage.0)?;
        let start = || -> io::Result<Process> {
            let (ours, theirs) = UnixStream::pair()?;
            ours.set_read_timeout(Some(TIMEOUT))?;
            ours.set_write_timeout(Some(TIMEOUT))?;
            let (input, output) = (BufWriter::new(ours.try_clone()?), BufReader::new(ours));
            Ok(Process {
                input,
                output,
                schemas: BTreeSet::new(),
                _child: (self.launcher)(theirs, memory_bytes)?,
                memory,
            })
        };
        start().map_err(|error| format!("the node cannot start the decoder: {error}"))
    }

    /// The outer error means that the process is unusable.
    fn attempt(
        &mut self,
        process: &mut Process,
        schemas: &[&Source],
        request: &[Field<'_>],
    ) -> io::Result<Result<Reply, String>> {
        for source in schemas {
            if process.schemas.contains(&source.id) {
                continue;
            }
            let (id, texts) =
                (source.id.to_bytes(), [&source.kind].into_iter().chain(&source.texts).map(String::as_bytes));
            let load: Vec<Field<'_>> = [operation::SCHEMA, &id].into_iter().chain(texts).map(Some).collect();
            if let Err(why) = self.exchange(process, &load)? {
                return Ok(Err(why));
            }
            process.schemas.insert(source.id);
        }
        match request {
            [] => Ok(Ok(Reply { body: Vec::new(), lease: self.account.empty_lease() })),
            _ => self.exchange(process, request),
        }
    }

    fn exchange(&mut self, process: &mut Process, request: &[Field<'_>]) -> io::Result<Result<Reply, String>> {
        message::write(&mut process.input, request)?;
        let len = message::read_len(&mut process.output)?;
        let lease = self.account.lease(len).map_err(|shortage| io::Error::new(ErrorKind::OutOfMemory, shortage.0))?;
        let body = message::read_body(&mut process.output, len)?;
        let mut fields = Fields(&body);
        let error = fields.text().map(str::to_owned);
        self.spent += fields.text().and_then(|work| work.parse::<u32>().ok()).unwrap_or(0) as usize;
        Ok(error.map_or(Ok(Reply { body, lease }), Err))
    }
}
