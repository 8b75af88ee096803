//! The output of `list` and `show`.

use std::io;

use chronicle::quarantine::EntryInfo;
use protocol::LeaderEpoch;
use protocol::records::{Record, Scratch};
use storage::FileRef;

use super::salvage::{EntryReader, Piece, Transactions, TxnState};
use crate::terminal::{Terminal, timestamp};

pub fn id(entry: &EntryInfo) -> String {
    format!("{:012x}", entry.id)
}

pub fn count(n: u64, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}

/// Escapes everything that a terminal would act on or hide, and bytes that are not UTF-8.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == '\'' { text.push(c) } else { text.extend(c.escape_debug()) }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

fn quote(bytes: Option<&[u8]>) -> String {
    bytes.map_or_else(|| "null".to_owned(), |bytes| format!("\"{}\"", escape(bytes)))
}

fn time(ms: i64) -> String {
    if ms < 0 { "-".to_owned() } else { timestamp(ms).replace(' ', "T").replace(',', ".") + "Z" }
}

fn range(first: i64, last: i64) -> String {
    match last {
        ..0 => "-".to_owned(),
        _ if first == last => last.to_string(),
        _ => format!("{first}-{last}"),
    }
}

pub fn table(entries: &[EntryInfo], terminal: &mut Terminal<'_>) {
    let head = ["ENTRY", "BROKER", "TOPIC", "PARTITION", "OFFSETS", "EPOCHS", "BYTES", "TIME", "REASON"];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(entries.iter().map(|entry| {
        [
            id(entry),
            entry.broker.to_string(),
            entry.topic.clone(),
            entry.partition.to_string(),
            range(entry.first_offset, entry.last_offset),
            range(entry.first_epoch.into(), entry.last_epoch.into()),
            entry.bytes.to_string(),
            time(entry.time_ms),
            entry.reason.clone(),
        ]
    }));
    let widths: Vec<usize> = (0..head.len()).map(|i| rows.iter().map(|row| row[i].len()).max().unwrap_or(0)).collect();
    for row in &rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        terminal.line(cells.join("  ").trim_end());
    }
}

pub fn json(entry: &EntryInfo) -> String {
    let object = serde_json::json!({
        "entry": id(entry),
        "broker": entry.broker,
        "topic": entry.topic,
        "topic_id": entry.topic_id.to_string(),
        "partition": entry.partition,
        "first_offset": entry.first_offset,
        "last_offset": entry.last_offset,
        "first_epoch": entry.first_epoch,
        "last_epoch": entry.last_epoch,
        "bytes": entry.bytes,
        "time_ms": entry.time_ms,
        "reason": entry.reason,
    });
    object.to_string()
}

/// Prints the records of an entry from `log_start` on.
pub fn show(
    entry: &EntryInfo,
    file: FileRef,
    log_start: i64,
    transactions: &mut Transactions<'_>,
    out: &mut dyn io::Write,
) -> io::Result<()> {
    let EntryInfo { topic, partition, broker, reason, .. } = entry;
    writeln!(out, "# Entry {}: {topic}-{partition} on broker {broker}, {reason}, {}", id(entry), time(entry.time_ms))?;
    let (mut reader, mut scratch, mut deleted) = (EntryReader::new(file, entry), Scratch::default(), 0);
    while let Some(piece) = reader.next_piece()? {
        let batch = match piece {
            Piece::Batch(batch) if batch.header.is_control() => continue,
            Piece::Batch(batch) => batch,
            Piece::Damage { position, len } => {
                writeln!(out, "# Skipped {} at position {position}.", count(len, "damaged byte", "damaged bytes"))?;
                continue;
            }
        };
        let state = transactions.state(&batch.header)?;
        let Ok(records) = batch.records(&mut scratch).and_then(Iterator::collect::<Result<Vec<_>, _>>) else {
            let (len, offset) = (batch.bytes.len(), batch.header.base_offset);
            writeln!(out, "# Skipped {len} damaged bytes: the batch at offset {offset} cannot be decoded.")?;
            continue;
        };
        for record in records {
            match (0..log_start).contains(&record.offset.0) {
                true => deleted += 1,
                false => writeln!(out, "{}", record_line(&record, batch.header.partition_leader_epoch, state))?,
            }
        }
    }
    if deleted > 0 {
        writeln!(out, "# Skipped {} below the log start offset, {log_start}.", count(deleted, "record", "records"))?;
    }
    Ok(())
}

fn record_line(record: &Record<'_>, epoch: LeaderEpoch, state: Option<TxnState>) -> String {
    let mut line = format!("offset={} epoch={epoch} time={}", record.offset, time(record.timestamp));
    if let Some(state) = state {
        line += &format!(" transaction={}", state.name());
    }
    if !record.headers.is_empty() {
        let headers = record.headers.clone().map(|(key, value)| format!("{}:{}", quote(Some(key)), quote(value)));
        line += &format!(" headers={}", headers.collect::<Vec<_>>().join(","));
    }
    format!("{line} key={} value={}", quote(record.key), quote(record.value))
}
