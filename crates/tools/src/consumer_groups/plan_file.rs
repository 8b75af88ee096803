//! The CSV file of `--reset-offsets --export` and `--from-file`.
//!
//! A row is `topic,partition,offset`, or `group,topic,partition,offset` for several groups.
// DIFFERS: Kafka's consumer-groups tool reads only the CSV that it exports. Zwirn's also reads files saved by a
// spreadsheet, with semicolons or tabs, a title, a header row that names the columns, and empty rows or columns.

use std::collections::BTreeMap;

use crate::client::consumer::TopicPartition;
use crate::terminal::printable;

/// The new offsets of one group, in the order in which the tool prints them.
pub type Plan = Vec<(TopicPartition, i64)>;

const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// A row without its empty cells at the end.
struct Row {
    line: usize,
    cells: Vec<String>,
}

/// The index of each column. `count` includes columns that the plan does not use.
#[derive(Clone, Copy)]
struct Columns {
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
    count: usize,
}

impl Columns {
    fn from_header(cells: &[String]) -> Option<Columns> {
        let letters = |cell: &String| cell.to_lowercase().replace([' ', '_', '-', '.', '#'], "");
        let names: Vec<String> = cells.iter().map(letters).collect();
        let find = |wanted: &[&str]| wanted.iter().find_map(|wanted| names.iter().position(|name| name == wanted));
        Some(Columns {
            group: find(&["group", "groupid", "consumergroup"]),
            topic: find(&["topic", "topicname"])?,
            partition: find(&["partition", "partitionid"])?,
            offset: find(&["newoffset", "offset"])?,
            count: cells.len(),
        })
    }

    /// Without a header, the number of cells tells whether a row starts with a group.
    fn from_position(cells: &[String]) -> Option<Columns> {
        let first = cells.iter().position(|cell| !cell.is_empty())?;
        let count = cells.len();
        let group = match count - first {
            3 => None,
            4 => Some(first),
            _ => return None,
        };
        Some(Columns { group, topic: count - 3, partition: count - 2, offset: count - 1, count })
    }
}

/// Returns the plan of each group. `groups` are the values of `--group`.
pub fn parse(text: &str, groups: &[String]) -> Result<BTreeMap<String, Plan>, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let rows = read_rows(&text);
    let header = rows.iter().enumerate().find_map(|(at, row)| Some((at, Columns::from_header(&row.cells)?)));
    let mut plans: BTreeMap<String, Plan> = BTreeMap::new();
    let mut places: BTreeMap<(String, TopicPartition), usize> = BTreeMap::new();
    for (at, row) in rows.iter().enumerate() {
        let header = header.filter(|(header_at, _)| *header_at < at).map(|(_, columns)| columns);
        if Columns::from_header(&row.cells).is_some() || (plans.is_empty() && header.is_none() && is_title(row)) {
            continue;
        }
        let (group, key, offset) = read_entry(row, header, groups).map_err(|problem| {
            let line = text.lines().nth(row.line - 1).unwrap_or_default();
            format!("line {} of the plan {problem}: {line}", row.line)
        })?;
        // The last row for a partition wins, as in Kafka's tool.
        let plan = plans.entry(group.clone()).or_default();
        let place = *places.entry((group, key.clone())).or_insert(plan.len());
        match plan.get_mut(place) {
            Some(earlier) => earlier.1 = offset,
            None => plan.push((key, offset)),
        }
    }
    Ok(plans)
}

/// A title or an unknown header has no number after its first cell, and so it cannot be a mistyped entry.
fn is_title(row: &Row) -> bool {
    let is_number = |word: &str| word.parse::<i64>().is_ok();
    match &row.cells[..] {
        // An entry with the wrong delimiter is a single cell.
        [cell] => !cell.split([' ', ':', ',', ';', '\t']).skip(1).all(is_number) || !cell.contains(char::is_numeric),
        [_, second] => !is_number(second),
        cells => !cells.iter().skip(1).any(|cell| cell.starts_with(char::is_numeric)),
    }
}

/// Splits by the delimiter that gives the most rows with three or more cells, and drops empty rows and comments.
fn read_rows(text: &str) -> Vec<Row> {
    let candidates = DELIMITERS.iter().rev().map(|delimiter| split(text, *delimiter));
    let rows = candidates.max_by_key(|rows| rows.iter().filter(|row| row.cells.len() >= 3).count());
    let is_comment = |row: &Row| row.cells.len() < 3 && row.cells[0].starts_with('#');
    rows.into_iter().flatten().filter(|row| !row.cells.is_empty() && !is_comment(row)).collect()
}

fn split(text: &str, delimiter: u8) -> Vec<Row> {
    let mut builder = csv::ReaderBuilder::new();
    let mut reader = builder.has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes());
    let mut rows = Vec::new();
    // Reading cannot fail: the input is valid UTF-8 in memory, and rows may differ in length.
    for record in reader.records().flatten() {
        let (line, byte) = record.position().map_or((1, 0), |at| (at.line() as usize, at.byte() as usize));
        // A record's position is that of the blank lines before it.
        let blank_lines = text.get(byte..).unwrap_or_default().bytes().take_while(|byte| *byte == b'\n').count();
        let mut cells: Vec<String> = record.iter().map(trim_cell).collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        rows.push(Row { line: line + blank_lines, cells });
    }
    rows
}

/// The CSV reader keeps the quotes of a cell that starts with a space.
fn trim_cell(cell: &str) -> String {
    let trimmed = cell.trim();
    let unquoted = trimmed.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    unquoted.filter(|_| cell.starts_with(' ')).unwrap_or(trimmed).to_owned()
}

/// The error continues the sentence "line N of the plan".
fn read_entry(row: &Row, header: Option<Columns>, groups: &[String]) -> Result<(String, TopicPartition, i64), String> {
    let columns = header.or_else(|| Columns::from_position(&row.cells)).ok_or("is not topic,partition,offset")?;
    if row.cells.len() > columns.count {
        return Err("has more cells than the header".to_owned());
    }
    let cell = |at: usize| row.cells.get(at).map_or("", String::as_str);
    let group = match (columns.group, groups) {
        (Some(at), _) => cell(at),
        (None, [group]) => group.as_str(),
        (None, _) => return Err("names no group; use group,topic,partition,offset, or exactly one --group".to_owned()),
    };
    if group.is_empty() || cell(columns.topic).is_empty() {
        return Err("has an empty group or topic".to_owned());
    }
    let key = (cell(columns.topic).to_owned(), read_number("partition", cell(columns.partition))?);
    Ok((group.to_owned(), key, read_number("offset", cell(columns.offset))?))
}

/// Refuses what a spreadsheet may have rounded (`1.23E+11`) and what depends on the locale (`1.000`, `1,000`).
fn read_number<T: std::str::FromStr>(name: &str, cell: &str) -> Result<T, String> {
    let digits = [".0", ".00", ",0", ",00"].iter().find_map(|zeros| cell.strip_suffix(zeros)).unwrap_or(cell);
    digits.parse().map_err(|_| {
        format!("has the {name} \"{cell}\", which is not a plain integer (without separators or an exponent)")
    })
}

/// Writes the file that [`parse`] reads.
pub fn format(plans: &[(String, Plan)], one_group: bool) -> String {
    let mut out = String::new();
    for (group, plan) in plans {
        for ((topic, partition), offset) in plan {
            if !one_group {
                out.push_str(&format!("{},", quote(&printable(group))));
            }
            out.push_str(&format!("{},{partition},{offset}\n", printable(topic)));
        }
    }
    out
}

/// A group id may contain any character. A topic name never needs quotes.
fn quote(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | ':' | '/');
    if text.chars().all(plain) { text.to_owned() } else { format!("\"{}\"", text.replace('"', "\"\"")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_one_group(text: &str) -> Result<BTreeMap<String, Plan>, String> {
        parse(text, &["g".to_owned()])
    }

    fn plan() -> Plan {
        vec![(("t".into(), 3), 1), (("t".into(), 0), 7000)]
    }

    #[test]
    fn an_exported_plan_is_read_again() {
        assert_eq!(format(&[("g".into(), plan())], true), "t,3,1\nt,0,7000\n");
        assert_eq!(format(&[("g".into(), plan())], false), "g,t,3,1\ng,t,0,7000\n");
        for group in ["g", "a b", "a,b", "a;b;c;d", "say \"hi\"", "\"q\"", "#g", "Köln"] {
            let plans = [(group.to_owned(), plan())];
            assert_eq!(parse(&format(&plans, false), &[]), Ok(BTreeMap::from(plans)));
        }
    }

    #[test]
    fn spreadsheet_forms_give_the_same_plan() {
        for text in [
            "t;3;1\r\nt;0;7000\r\n",
            "t\t3\t1\nt\t0\t7000",
            "t,3,1\rt,0,7000\r",
            "sep=;\nt;3;1\nt;0;7000\n",
            "\"t\",\"3\",\"1\"\n t , \"0\", 7000\u{a0}\n",
            "Topic,Partition,Offset\nt,3,1\n,,\n\nt,0,7000\n",
            "Thema;Teil;Position\nt;3;1\nt;0;7000\n",
            "Offsets, as of 2024-05-01;;\n;;\nTopic;Partition;Offset\nt;3;1\nt;0;7000\n",
            "Note,NEW-OFFSET,PARTITION,TOPIC,GROUP\nlate,1,3,t,g\n,7000,0,t,g\n",
            ",t,3,1,,\n,t,0,7000,,\n",
            "t,3.0,1.0\n# replay\nt,0,7000.00\n",
            "t,3,5\nt,0,7000\nt,3,1\n",
        ] {
            assert_eq!(of_one_group(text), Ok(BTreeMap::from([("g".to_owned(), plan())])), "{text:?}");
        }
    }

    #[test]
    fn a_doubtful_row_is_refused_with_its_line() {
        for (text, problem) in [
            ("t,0,1\r\n\r\n\r\nt,1,1.23E+11\r\n", "line 4 of the plan has the offset \"1.23E+11\""),
            ("t;0;7.000\n", "line 1 of the plan has the offset \"7.000\""),
            ("t,0,\"7,000\"\n", "has the offset \"7,000\""),
            ("t,O,1\nt,1,1\n", "line 1 of the plan has the partition \"O\""),
            ("t,0,\nt,1,1\n", "line 1 of the plan is not topic,partition,offset"),
            ("t 0 5\nt,1,1\n", "line 1 of the plan is not topic,partition,offset"),
            ("t,0,1\nt,x,y\n", "line 2"),
            ("topic,partition,offset\nt,0,7,000\n", "more cells than the header"),
        ] {
            let error = of_one_group(text).expect_err(text);
            assert!(error.contains(problem), "{error}");
        }
        assert!(parse("t,0,1\n", &["g".to_owned(), "h".to_owned()]).expect_err("ambiguous").contains("no group"));
    }
}
