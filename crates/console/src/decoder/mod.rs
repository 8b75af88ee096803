//! Parses schemas and the content of records in a child process with a memory limit.
//!
//! Producers and the registry choose those bytes, and a panic, a stack overflow or a failed allocation ends its process. In the
//! node's process, that would stop the broker. Here it leaves one value undecoded.

mod message;
mod sandbox;
#[cfg(test)]
pub mod tests;
mod worker;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use protocol::records::Record;

use crate::memory::{Account, Lease, Shortage};
use crate::schema::{self, Document, LOOKUPS_MAX, LookupBudget, Registry, Source};
use crate::search::Conditions;
use message::operation;
pub use sandbox::ProcessPool;
use sandbox::Sandbox;
pub use worker::{exercise_decoders, serve_decoder};

/// Starts a process that runs [`serve_decoder`] on the socket and cannot allocate more than the given bytes. Dropping the result
/// must end the process and wait for that.
pub type Launcher = fn(UnixStream, usize) -> std::io::Result<Box<dyn Send>>;

/// A question takes this much besides its record.
const QUESTION_BYTES: usize = 512;

/// The decoder of one request.
pub struct Decoder<'a> {
    registry: Option<&'a Registry>,
    sandbox: Sandbox,
    /// The schemas that have parsed, and some of the errors of the others.
    sources: BTreeMap<i32, Result<Arc<Source>, String>>,
    lookups: LookupBudget,
}

/// A copy of a record that waits for [`Decoder::answer`].
pub struct Question {
    content: Vec<u8>,
    /// The schemas of the key and of the value.
    sources: [Option<Result<Arc<Source>, String>>; 2],
    _lease: Lease,
}

impl<'a> Decoder<'a> {
    pub fn new(registry: Option<&'a Registry>, processes: &ProcessPool, account: Arc<Account>) -> Decoder<'a> {
        Decoder { registry, sandbox: processes.sandbox(account), sources: BTreeMap::new(), lookups: Default::default() }
    }

    pub fn account(&self) -> &Arc<Account> {
        &self.sandbox.account
    }

    /// The bytes of work so far.
    pub fn spent(&self) -> usize {
        self.sandbox.spent
    }

    pub fn may_decode(&self, record: &Record<'_>) -> bool {
        self.registry.is_some()
            && record.key.into_iter().chain(record.value).any(|bytes| schema::split(bytes).is_some())
    }

    /// Passes the format's name and the JSON text to `take`. Returns `None` without a registry, and for bytes in another format.
    pub fn decode<T>(&mut self, bytes: &[u8], take: impl FnOnce(&str, &[u8]) -> T) -> Option<Result<T, String>> {
        Some(self.source(bytes)?.and_then(|source| {
            let reply = self.sandbox.call(&[&source], &[Some(operation::DECODE), Some(bytes)])?;
            let mut fields = reply.fields();
            Ok(take(fields.text().unwrap_or_default(), fields.bytes().unwrap_or_default()))
        }))
    }

    pub fn question(&mut self, record: &Record<'_>) -> Result<Question, Shortage> {
        let headers = || record.headers.clone().flat_map(|(name, value)| [Some(name), value.or(Some(&[]))]);
        let fields = || [record.key, record.value].into_iter().chain(headers());
        let len = message::encoded_len(fields());
        let (_lease, mut content) = (self.account().lease(QUESTION_BYTES + len)?, Vec::with_capacity(len));
        // A vector takes all bytes.
        let _ = message::write_fields(&mut content, fields());
        Ok(Question { content, sources: [record.key, record.value].map(|bytes| self.source(bytes?)), _lease })
    }

    /// Returns whether each record meets the conditions, or why it could not be examined completely.
    pub fn answer(&mut self, conditions: Conditions<'_>, questions: &[Question]) -> Vec<Result<bool, String>> {
        if questions.is_empty() {
            return Vec::new();
        }
        let sources = questions.iter().flat_map(|question| question.sources.iter().flatten().flatten());
        let sources: Vec<&Source> = sources.map(Arc::as_ref).collect();
        let mut request = vec![Some(operation::MATCH)];
        request.extend(conditions.map(|condition| condition.map(str::as_bytes)));
        request.extend(questions.iter().map(|question| Some(question.content.as_slice())));
        let reply = match (self.sandbox.call(&sources, &request), questions) {
            (Ok(reply), _) => reply,
            (Err(why), [_]) => return vec![Err(why)],
            // One record must not hide the others of its group.
            (Err(_), _) => return questions.chunks(1).flat_map(|one| self.answer(conditions, one)).collect(),
        };
        let mut verdicts = reply.fields();
        let verdict = |question: &Question| match verdicts.text() {
            Some("") => Ok(true),
            Some(why) => Err(why.to_owned()),
            None => question.sources.iter().flatten().find_map(|source| source.clone().err()).map_or(Ok(false), Err),
        };
        questions.iter().map(verdict).collect()
    }

    /// Returns the schema that the bytes name, once the process has parsed it.
    fn source(&mut self, bytes: &[u8]) -> Option<Result<Arc<Source>, String>> {
        let (registry, (id, _)) = (self.registry?, schema::split(bytes)?);
        if let Some(known) = self.sources.get(&id) {
            return Some(known.clone());
        }
        let (account, sandbox) = (self.account().clone(), &mut self.sandbox);
        let fetched = registry.source(id, &mut self.lookups, &account, &mut |json| parse_document(sandbox, json));
        let is_kept = fetched.is_ok() || self.sources.len() < LOOKUPS_MAX;
        let parsed = fetched.and_then(|source| sandbox.call(&[&source], &[]).map(|_| source));
        if is_kept {
            self.sources.insert(id, parsed.clone());
        }
        Some(parsed)
    }
}

fn parse_document(sandbox: &mut Sandbox, json: &str) -> Result<Document, String> {
    let reply = sandbox.call(&[], &[Some(operation::DOCUMENT), Some(json.as_bytes())])?;
    let mut fields = reply.fields();
    let bytes = reply.lease.bytes() + fields.clone().count() * 2 * size_of::<String>();
    let lease = sandbox.account.lease(bytes).map_err(|shortage| shortage.0)?;
    let mut next = || fields.text().map(str::to_owned);
    let (kind, text) = (next().unwrap_or_default(), next());
    Ok(Document { kind, text, references: std::iter::from_fn(|| next().zip(next())).collect(), lease })
}
