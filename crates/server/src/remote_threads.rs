//! The threads that wait for the object store. The node limits how many jobs run at once, so a job never waits for a thread here.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use broker::{Job, WorkId};

use crate::platform;
use crate::workers::{BACKGROUND_NICE, JobResult, Results};

/// A thread ends after this time without a job, which frees its buffers.
const IDLE_MAX: Duration = Duration::from_secs(60);

type Work = (WorkId, Job);

pub struct RemoteThreads {
    /// The mailboxes of the threads that wait for a job. The latest one goes first.
    idle: Mutex<Vec<(thread::ThreadId, Sender<Work>)>>,
    results: Arc<Results>,
}

impl RemoteThreads {
    pub fn new(results: Arc<Results>) -> Arc<RemoteThreads> {
        Arc::new(RemoteThreads { idle: Mutex::default(), results })
    }

    /// Returns the job if it gets no thread.
    pub fn submit(self: &Arc<Self>, id: WorkId, job: Job) -> Result<(), Box<Job>> {
        let idle = self.idle.lock().expect("no worker panics with the lock").pop();
        match idle.map_or_else(|| self.spawn(), |(_, mailbox)| Ok(mailbox)) {
            Ok(mailbox) => mailbox.send((id, job)).map_err(|refused| Box::new(refused.0.1)),
            Err(_) => Err(Box::new(job)),
        }
    }

    fn spawn(self: &Arc<Self>) -> io::Result<Sender<Work>> {
        let (mailbox, jobs) = channel::<Work>();
        let (pool, own) = (self.clone(), mailbox.clone());
        thread::Builder::new().name("remote-storage".to_owned()).spawn(move || {
            // Producers and the consumers of local records take precedence.
            platform::lower_thread_priority(BACKGROUND_NICE);
            let (me, idle) = (thread::current().id(), || pool.idle.lock().expect("no worker panics with the lock"));
            loop {
                match jobs.recv_timeout(IDLE_MAX) {
                    Ok((id, job)) => {
                        let (begun, output) = (Instant::now(), job.run());
                        idle().push((me, own.clone()));
                        pool.results.put(JobResult::Node { id, output, took: begun.elapsed() });
                    }
                    // A thread that is not listed has a job on its way.
                    Err(_) if idle().extract_if(.., |(id, _)| *id == me).count() > 0 => return,
                    Err(_) => {}
                }
            }
        })?;
        Ok(mailbox)
    }
}
