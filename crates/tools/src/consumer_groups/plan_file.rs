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

/// The titles of the columns for the group, the topic, the partition and the offset. An earlier title is preferred.
const TITLES: [&[&str]; 4] = [
    &["group", "groupid", "consumergroup"],
    &["topic", "topicname"],
    &["partition", "partitionid"],
    &["newoffset", "offset"],
];

fn titles(cells: &[String]) -> Vec<String> {
    cells.iter().map(|cell| cell.to_lowercase().replace([' ', '_', '-', '.', '#'], "")).collect()
}

/// Returns the index of each column of [`TITLES`] that the row names.
fn find_columns(cells: &[String]) -> [Option<usize>; 4] {
    let names = titles(cells);
    TITLES.map(|wanted| wanted.iter().find_map(|wanted| names.iter().position(|name| name == wanted)))
}

impl Columns {
    fn from_header(cells: &[String]) -> Option<Columns> {
        let [group, topic, partition, offset] = find_columns(cells);
        Some(Columns { group, topic: topic?, partition: partition?, offset: offset?, count: cells.len() })
    }

    /// Refuses a header that leaves a choice between columns.
    fn check_unambiguous(self, cells: &[String]) -> Result<(), String> {
        let names = titles(cells);
        let mut used = [self.topic, self.partition, self.offset].into_iter().chain(self.group);
        if let Some(at) = used.find(|at| names.iter().filter(|name| **name == names[*at]).count() > 1) {
            return Err(format!("has two columns \"{}\"", cells[at]));
        }
        // The rows of all groups would otherwise apply to the one that --group names.
        let is_like_group = |name: &String| name.starts_with("gr") || name.contains("group") || name == "consumer";
        match names.iter().position(is_like_group).filter(|_| self.group.is_none()) {
            Some(at) => Err(format!("has the unknown column \"{}\"; the groups' column is \"group\"", cells[at])),
            None => Ok(()),
        }
    }

    /// Checks that a header with unknown titles agrees with the default order. `is_strict` requires the titles of both numbers.
    fn check_order(self, header: &[String], is_strict: bool) -> Result<(), String> {
        let found @ [_, _, partition, offset] = find_columns(header);
        let default = [self.group, Some(self.topic), Some(self.partition), Some(self.offset)];
        let agrees = found.iter().zip(default).all(|(found, default)| found.is_none() || *found == default);
        match agrees && (!is_strict || (partition.is_some() && offset.is_some())) {
            true => Ok(()),
            false => Err("is a header that does not name the columns topic, partition and offset".to_owned()),
        }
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

/// Returns the plan of each group. `groups` are the values of `--group`. `is_strict` also refuses a repeated partition and a
/// doubtful header.
pub fn parse(text: &str, groups: &[String], is_strict: bool) -> Result<BTreeMap<String, Plan>, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let refuse = |row: &Row, problem: String| {
        format!("line {} of the plan {problem}: {}", row.line, text.lines().nth(row.line - 1).unwrap_or_default())
    };
    let (mut header, mut unknown_header) = (None, None);
    let mut plans: BTreeMap<String, Plan> = BTreeMap::new();
    // The index in the group's plan, and the line.
    let mut places: BTreeMap<(String, TopicPartition), (usize, usize)> = BTreeMap::new();
    for row in &read_rows(&text) {
        if let Some(columns) = Columns::from_header(&row.cells) {
            if is_strict {
                columns.check_unambiguous(&row.cells).map_err(|problem| refuse(row, problem))?;
            }
            (header, unknown_header) = (Some(columns), None);
            continue;
        }
        if plans.is_empty() && header.is_none() && is_title(row) {
            unknown_header = Some(row).filter(|row| row.cells.len() >= 3).or(unknown_header);
            continue;
        }
        let (group, key, offset) = read_entry(row, header, groups).map_err(|problem| refuse(row, problem))?;
        if let Some((titles, columns)) = unknown_header.zip(Columns::from_position(&row.cells)) {
            columns.check_order(&titles.cells, is_strict).map_err(|problem| refuse(titles, problem))?;
        }
        let plan = plans.entry(group.clone()).or_default();
        let (place, line) = *places.entry((group, key.clone())).or_insert((plan.len(), row.line));
        match plan.get_mut(place) {
            Some(_) if is_strict => return Err(refuse(row, format!("repeats the partition of line {line}"))),
            // The last row for a partition wins, as in Kafka's tool.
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
        parse(text, &["g".to_owned()], false)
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
            assert_eq!(parse(&format(&plans, false), &[], true), Ok(BTreeMap::from(plans)));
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
            "topic,partition,offset\nt,3,1\ntopic,offset,partition\nt,7000,0\n",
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
            ("topic,target_offset,partition\nt,1,3\n", "line 1 of the plan is a header that does not name"),
            ("Thema,Offset,Partition\nt,1,3\n", "line 1 of the plan is a header that does not name"),
            ("topic,partition,offset\nt,0,7,000\n", "more cells than the header"),
        ] {
            let error = of_one_group(text).expect_err(text);
            assert!(error.contains(problem), "{error}");
        }
        assert!(
            parse("t,0,1\n", &["g".to_owned(), "h".to_owned()], false).expect_err("ambiguous").contains("no group")
        );
    }

    #[test]
    fn the_strict_form_guesses_nothing() {
        let strict = |text: &str| parse(text, &["g".to_owned()], true);
        assert!(strict("Plan\nThema;Partition;Offset\nt;3;1\n").is_ok());
        for (text, problem) in [
            ("t,3,5\nt,0,7\nt,3,1\n", "line 3 of the plan repeats the partition of line 1"),
            ("Thema;Position;Teil\nt;1;3\n", "does not name the columns"),
            ("topic,partition,lag\nt,1,3\n", "does not name the columns"),
            ("topic,partition,offset,offset\nt,1,3,4\n", "two columns \"offset\""),
            ("grup,topic,partition,offset\nh,t,1,3\n", "unknown column \"grup\""),
        ] {
            let error = strict(text).expect_err(text);
            assert!(error.contains(problem), "{error}");
        }
    }
}
