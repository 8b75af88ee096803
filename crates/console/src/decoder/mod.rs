//! Parses schemas and the content of records in a child process with a memory limit.
//!
//! Producers and the registry choose those bytes, and a panic, a stack overflow or a failed allocation ends its process. In the
//! node's process, that would stop the broker. Here it leaves one value undecoded.

mod format;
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
use crate::schema::{self, Document, LOOKUPS_MAX, LookupBudget, LookupError, Registry, SchemaId, SchemaSet, Source};
use crate::search::Conditions;
pub use format::{Format, Formats, Part, is_binary, lenient_text};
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
    pub formats: Formats,
    /// The schemas that have parsed, and some of the errors of the others.
    sources: BTreeMap<SchemaId, Result<Arc<Source>, LookupError>>,
    /// Keys and values have separate budgets, and so have those with the size of a long, which often resembles a schema id.
    lookups: [[LookupBudget; 2]; 2],
}

/// A copy of a record that waits for [`Decoder::answer`].
pub struct Question {
    content: Vec<u8>,
    /// The schemas of the key and of the value.
    sources: [Option<Arc<Source>>; 2],
    _lease: Lease,
}

/// A decoded key or value. The text may be large, so it stays in the decoder's buffer.
pub struct Decoded<'a> {
    pub format: &'a str,
    pub text: &'a [u8],
    /// The reason why some of its fields appear in hexadecimal.
    pub gap: Option<&'a str>,
}

impl<'a> Decoder<'a> {
    pub fn new(registry: Option<&'a Registry>, processes: &ProcessPool, account: Arc<Account>) -> Decoder<'a> {
        let (formats, sources, lookups) = Default::default();
        Decoder { registry, sandbox: processes.sandbox(account), formats, sources, lookups }
    }

    pub fn account(&self) -> &Arc<Account> {
        &self.sandbox.account
    }

    /// The bytes of work so far.
    pub fn spent(&self) -> usize {
        self.sandbox.spent
    }

    /// Returns the key and the value with their formats, and looks up the schemas that they name.
    pub fn parts<'r>(&mut self, record: &Record<'r>) -> [Option<Part<'r>>; 2] {
        [record.key.map(|key| self.part(record, key, true)), record.value.map(|value| self.part(record, value, false))]
    }

    fn part<'r>(&mut self, record: &Record<'r>, bytes: &'r [u8], is_key: bool) -> Part<'r> {
        let format = if is_key { self.formats.key } else { self.formats.value };
        let plain = Part { bytes, format, ..Part::default() };
        match format {
            Format::Auto | Format::Schema => {}
            Format::Coordinator(_) if !is_key => {
                let record_type = record.key.and_then(|key| key.get(..2)).unwrap_or_default();
                return Part { context: Some(record_type.into()), ..plain };
            }
            _ => return plain,
        }
        let mut part = Part { bytes, format: Format::Schema, ..Part::default() };
        match schema::schema_header(record, is_key) {
            Ok(header) => part.context = header,
            Err(why) => return Part { problem: Some(why.into()), ..plain },
        }
        let Some(id) = part.frame().map(|frame| frame.id) else {
            return Part { problem: (format == Format::Schema).then(|| "the bytes name no schema".into()), ..plain };
        };
        let may_be_long = format == Format::Auto && part.context.is_none() && bytes.len() == size_of::<i64>();
        let why = match self.source(id, is_key, may_be_long) {
            Some(Ok(())) => return part,
            // `LongSerializer` is far more common for keys than a schema with a payload of three bytes.
            Some(Err(LookupError::Missing | LookupError::OverBudget)) if may_be_long && is_key => return plain,
            None if may_be_long && is_key && record.value.is_none_or(|value| value.first() != Some(&0)) => {
                return plain;
            }
            Some(Err(error)) => error.describe(id),
            None => format!("the bytes name schema {id}, and no schema registry is configured"),
        };
        let advice = if may_be_long { "; choose the format long if they are a number" } else { "" };
        Part { problem: Some((why + advice).into()), ..part }
    }

    /// Passes the decoded text to `take`. Returns `None` if the bytes stand for themselves.
    pub fn decode<T>(&mut self, part: &Part<'_>, take: impl FnOnce(Decoded<'_>) -> T) -> Option<Result<T, String>> {
        if !part.needs_parser() {
            let decoded = part.decode(&mut SchemaSet::default())?;
            return Some(
                decoded.map(|own| take(Decoded { format: own.format, text: own.text.as_bytes(), gap: own.gap })),
            );
        }
        let request = [&[Some(operation::DECODE)][..], &message::part_fields(Some(part))].concat();
        let source = self.source_of(part);
        Some(self.sandbox.call(source.as_deref().as_slice(), &request).map(|reply| {
            let mut fields = reply.fields();
            let (format, text) = (fields.text().unwrap_or_default(), fields.bytes().unwrap_or_default());
            take(Decoded { format, text, gap: fields.text() })
        }))
    }

    pub fn question(&self, record: &Record<'_>, parts: &[Option<Part<'_>>; 2]) -> Result<Question, Shortage> {
        let headers = || record.headers.clone().flat_map(|(name, value)| [Some(name), value.or(Some(&[]))]);
        let fields = || parts.iter().flat_map(|part| message::part_fields(part.as_ref())).chain(headers());
        let len = message::encoded_len(fields());
        let (_lease, mut content) = (self.account().lease(QUESTION_BYTES + len)?, Vec::with_capacity(len));
        // A vector takes all bytes.
        let _ = message::write_fields(&mut content, fields());
        Ok(Question { content, sources: parts.each_ref().map(|part| self.source_of(part.as_ref()?)), _lease })
    }

    /// Returns whether each record meets the conditions, or why it could not be examined completely.
    pub fn answer(&mut self, conditions: Conditions<'_>, questions: &[Question]) -> Vec<Result<bool, String>> {
        if questions.is_empty() {
            return Vec::new();
        }
        let sources = questions.iter().flat_map(|question| question.sources.iter().flatten());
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
        let verdict = |_| match verdicts.text() {
            Some("") => Ok(true),
            Some(why) => Err(why.to_owned()),
            None => Ok(false),
        };
        questions.iter().map(verdict).collect()
    }

    fn source_of(&self, part: &Part<'_>) -> Option<Arc<Source>> {
        self.sources.get(&part.frame()?.id)?.as_ref().ok().cloned()
    }

    /// Fetches a schema and has the process parse it. Returns `None` without a registry.
    fn source(&mut self, id: SchemaId, is_key: bool, may_be_long: bool) -> Option<Result<(), LookupError>> {
        let registry = self.registry?;
        if let Some(known) = self.sources.get(&id) {
            return Some(known.clone().map(drop));
        }
        let (account, sandbox) = (self.account().clone(), &mut self.sandbox);
        let budget = &mut self.lookups[usize::from(is_key)][usize::from(may_be_long)];
        // The registry would cache this request's failure for all visitors.
        if sandbox.is_exhausted() {
            budget.exhaust();
        }
        let fetched = registry.source(id, budget, &account, &mut |json| parse_document(sandbox, json));
        // Another budget may still cover the id.
        let is_kept =
            fetched.is_ok() || self.sources.len() < LOOKUPS_MAX && !matches!(fetched, Err(LookupError::OverBudget));
        let parsed = fetched.and_then(|source| Ok(sandbox.call(&[&source], &[]).map(|_| source)?));
        if is_kept {
            self.sources.insert(id, parsed.clone());
        }
        Some(parsed.map(drop))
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
