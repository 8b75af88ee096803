//! `zwirn consume` with the page's decoders. `tools::consume` reads and prints the records.

use std::time::{Duration, Instant};

use protocol::records::Record;
use serde_json::Value;
use tools::consume::{Command, ShownPart, ShownRecord};
use tools::terminal::Terminal;

use crate::decoder::{Decoder, Formats, Launcher, ProcessPool};
use crate::memory::MemoryBudget;
use crate::records::record_json;
use crate::schema::{Registry, hex};

/// This covers the largest record, and a decoder process that parses it.
const MEMORY_BYTES: usize = 1 << 30;
/// A decoder has the budgets of one request of the page, so it is replaced after this time or work.
const DECODER_TIME: Duration = Duration::from_secs(10);
const DECODER_BYTES: usize = 64 << 20;

/// Returns the exit code.
pub fn consume(args: &[String], terminal: &mut Terminal<'_>, launcher: Launcher) -> u8 {
    let command = match Command::parse(args, terminal) {
        Ok(command) => command,
        Err(code) => return code,
    };
    let formats = match Formats::of(&command.topic, command.formats()) {
        Ok(formats) => formats,
        Err(why) => return Command::refuse(&why, terminal),
    };
    let (url, login) = command.registry();
    let registry = Registry::new(url, login.map(str::to_owned), &|key| command.registry_ssl_key(key));
    let (processes, memory) = (ProcessPool::new(launcher), MemoryBudget::new(MEMORY_BYTES));
    let new_decoder = || {
        let mut decoder = Decoder::new(registry.as_ref(), &processes, memory.account());
        decoder.formats = formats;
        (decoder, Instant::now())
    };
    let (mut decoder, mut created) = new_decoder();
    command.run(terminal, &mut |record| {
        if created.elapsed() >= DECODER_TIME || decoder.spent() >= DECODER_BYTES {
            (decoder, created) = new_decoder();
        }
        show(record, &mut decoder)
    })
}

fn show(record: &Record<'_>, decoder: &mut Decoder<'_>) -> Result<ShownRecord, String> {
    let mut json = record_json(0, record, None, usize::MAX, decoder).map_err(|shortage| shortage.0)?.json;
    let headers = json["headers"].as_array_mut().into_iter().flatten();
    let headers = headers
        .map(|header| (take_text(&mut header["name"]).unwrap_or_default(), part(&mut header["value"])))
        .collect();
    Ok(ShownRecord { key: part(&mut json["key"]), value: part(&mut json["value"]), headers })
}

/// Chooses among the API's forms of the bytes as the page does.
fn part(json: &mut Value) -> Option<ShownPart> {
    let mut field = |pointer: &str| json.pointer_mut(pointer).and_then(take_text);
    let (text, format) = match (field("/decoded/text").zip(field("/format")), field("/text")) {
        (Some(decoded), _) => decoded,
        // Binary data is often valid UTF-8 as well. A zero byte gives it away.
        (None, Some(text)) if text.contains('\0') => (hex(text.as_bytes()), "hex".to_owned()),
        (None, Some(text)) => (text, "text".to_owned()),
        (None, None) => (field("/hex")?, "hex".to_owned()),
    };
    Some(ShownPart { text, format, error: field("/decode_error") })
}

fn take_text(json: &mut Value) -> Option<String> {
    if let Value::String(text) = json { Some(std::mem::take(text)) } else { None }
}
