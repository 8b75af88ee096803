//! The lines of `zwirn consume`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

use protocol::json::quoted;
use protocol::records::Record;

use super::Stop;
use crate::client::consumer::Message;
use crate::terminal::{Terminal, printable, timestamp};

/// Lines are written together until they have this size.
const BUFFER_BYTES: usize = 32 << 10;
/// Only this many different reasons are printed for records that do not decode.
const REASONS_MAX: usize = 5;

/// A key, a value or a header's value as text.
pub struct ShownPart {
    pub text: String,
    /// `text`, `hex`, or the name of the decoder.
    pub format: String,
    /// The reason why the bytes, or some of them, are not decoded.
    pub error: Option<String>,
}

pub struct ShownRecord {
    pub key: Option<ShownPart>,
    pub value: Option<ShownPart>,
    pub headers: Vec<(String, Option<ShownPart>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    Values,
    Keys,
    Verbose,
    Json,
}

type Decode<'a> = &'a mut dyn FnMut(&Record<'_>) -> Result<ShownRecord, String>;

pub struct Output<'a, 't> {
    terminal: &'a mut Terminal<'t>,
    topic: &'a str,
    layout: Layout,
    /// A pipe gets keys and values unchanged, unless the layout promises one line for each record.
    escapes: bool,
    decode: Decode<'a>,
    buffer: String,
    records_left: u64,
    /// Lines wait for [`Output::release`], which sorts them by time.
    pub holds_back: bool,
    held: Vec<(i64, String)>,
    /// The latest timestamp among each partition's held lines. Sorting by it keeps the partition's order.
    latest_ms: BTreeMap<i32, i64>,
    undecoded: u64,
    reasons: BTreeSet<String>,
    /// Records are missing that the command should have printed.
    pub has_gaps: bool,
}

impl<'a, 't> Output<'a, 't> {
    pub fn new(
        terminal: &'a mut Terminal<'t>,
        topic: &'a str,
        layout: Layout,
        records_max: u64,
        decode: Decode<'a>,
    ) -> Self {
        let escapes = matches!(layout, Layout::Verbose | Layout::Json) || std::io::stdout().is_terminal();
        let (buffer, held, latest_ms, reasons) = Default::default();
        let (records_left, holds_back, has_gaps) = (records_max, false, false);
        Output {
            terminal,
            topic,
            layout,
            escapes,
            decode,
            buffer,
            records_left,
            holds_back,
            held,
            latest_ms,
            undecoded: 0,
            reasons,
            has_gaps,
        }
    }

    pub fn warn(&mut self, text: String) {
        self.terminal.error(printable(text));
    }

    pub fn print(&mut self, message: &Message<'_>) -> Result<(), Stop> {
        let place = || format!("{}-{}, offset {}", message.topic, message.partition, message.record.offset);
        let shown = (self.decode)(&message.record).map_err(|why| format!("{} cannot be shown: {why}.", place()))?;
        let key = shown.key.iter().filter(|_| self.layout != Layout::Values);
        if let Some(why) = shown.value.iter().chain(key).find_map(|part| part.error.as_ref()) {
            self.undecoded += 1;
            if self.reasons.len() < REASONS_MAX && self.reasons.insert(why.clone()) {
                self.warn(format!("{} is not decoded: {why}.", place()));
            }
        }
        let line = self.line(message, &shown);
        if !self.holds_back {
            return self.push(&line);
        }
        let latest_ms = self.latest_ms.entry(message.partition).or_insert(i64::MIN);
        *latest_ms = message.record.timestamp.max(*latest_ms);
        self.held.push((*latest_ms, line));
        Ok(())
    }

    pub fn release(&mut self) -> Result<(), Stop> {
        let mut held = std::mem::take(&mut self.held);
        held.sort_by_key(|(ms, _)| *ms);
        self.holds_back = false;
        held.iter().try_for_each(|(_, line)| self.push(line)).and_then(|()| self.flush())
    }

    fn push(&mut self, line: &str) -> Result<(), Stop> {
        self.buffer.extend([line, "\n"]);
        self.records_left = self.records_left.saturating_sub(1);
        if self.buffer.len() >= BUFFER_BYTES || self.records_left == 0 { self.flush() } else { Ok(()) }
    }

    /// Returns [`Stop::Done`] once the output has enough records.
    pub fn flush(&mut self) -> Result<(), Stop> {
        let written = self.terminal.out.write_all(self.buffer.as_bytes()).and_then(|()| self.terminal.out.flush());
        self.buffer.clear();
        written?;
        if self.records_left == 0 { Err(Stop::Done) } else { Ok(()) }
    }

    /// Writes the remaining lines, and the number of records that are not decoded.
    pub fn finish(&mut self) -> Result<(), Stop> {
        let flushed = self.flush();
        if self.undecoded > 1 {
            self.warn(format!("{} records are not decoded.", self.undecoded));
        }
        flushed.or_else(|stop| if let Stop::Done = stop { Ok(()) } else { Err(stop) })
    }

    fn line(&self, message: &Message<'_>, shown: &ShownRecord) -> String {
        let escaped = |text: &str| if self.escapes { printable(text) } else { text.to_owned() };
        let text = |part: &Option<ShownPart>| escaped(part.as_ref().map_or("null", |part| &part.text));
        let (partition, Record { offset, timestamp: ms, .. }) = (message.partition, &message.record);
        let time = || (*ms >= 0).then(|| timestamp(*ms).replace(' ', "T").replace(',', ".") + "Z");
        match self.layout {
            Layout::Values => text(&shown.value),
            Layout::Keys => format!("{}\t{}", text(&shown.key), text(&shown.value)),
            Layout::Verbose => {
                let headers = shown.headers.iter().map(|(name, value)| format!("\t{}={}", escaped(name), text(value)));
                let (time, key, value) = (time().unwrap_or("-".to_owned()), text(&shown.key), text(&shown.value));
                format!("{time}\t{partition}\t{offset}\t{key}\t{value}{}", headers.collect::<String>())
            }
            Layout::Json => {
                let header = |(name, value): &(String, _)| {
                    format!("{{\"name\":{},{}}}", quoted(name), json_fields("value", value))
                };
                escaped(&format!(
                    "{{\"topic\":{},\"partition\":{partition},\"offset\":{offset},\"timestamp\":{ms},\"time\":{},{},{},\"headers\":[{}]}}",
                    quoted(self.topic),
                    time().map_or("null".to_owned(), |time| quoted(&time)),
                    json_fields("key", &shown.key),
                    json_fields("value", &shown.value),
                    shown.headers.iter().map(header).collect::<Vec<_>>().join(",")
                ))
            }
        }
    }
}

/// The fields are those of the page's downloads. The text is a string, so that no reader rounds its numbers.
fn json_fields(name: &str, part: &Option<ShownPart>) -> String {
    let Some(ShownPart { text, format, error }) = part else {
        return format!("\"{name}\":null,\"{name}_format\":null");
    };
    let error = error.as_ref().map(|why| format!(",\"{name}_error\":{}", quoted(why))).unwrap_or_default();
    format!("\"{name}\":{},\"{name}_format\":{}{error}", quoted(text), quoted(format))
}
