//! `cargo xtask codegen [--check]` generates the messages and protocol constants from the tables in
//! `crates/protocol/schema`, and the error responses from `crates/protocol/refusals.txt`.

macro_rules! line {
    ($out:expr, $($arg:tt)*) => { writeln!($out, $($arg)*).expect("writing to a string") };
}

mod emit;
mod facts;
mod layout;
mod refusal;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use acceptance::schema::{self, Message};
use emit::{Emitter, snake};

const METADATA_RECORDS: &str = "metadata-records";

pub fn run(root: &Path, check: bool) -> Result<(), String> {
    let files = generate(root)?;
    let dir = root.join("crates/protocol/src/generated");
    if check { compare(&dir, &files) } else { write(&dir, &files) }
}

fn generate(root: &Path) -> Result<BTreeMap<String, String>, String> {
    let dir = root.join("crates/protocol/schema");
    let mut tables: Vec<(String, Vec<Message>)> = Vec::new();
    let entries = std::fs::read_dir(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    for entry in entries {
        let path = entry.map_err(|e| e.to_string())?.path();
        if path.is_dir() {
            continue;
        }
        let text = read(&path)?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        tables.push((name, schema::parse(&text)));
    }
    tables.sort_by(|a, b| a.0.cmp(&b.0));

    let all: Vec<&Message> = tables.iter().flat_map(|(_, messages)| messages).collect();
    let named_versions = read(&dir.join("facts/versions.txt"))?;
    let named_versions = facts::parse(&named_versions)?;
    facts::check_versions(&named_versions, &all)?;

    let mut files = BTreeMap::new();
    for message in &all {
        let code = Emitter::emit(message) + &facts::version_constants(message, &named_versions);
        files.insert(format!("{}.rs", snake(&message.name)), code);
    }
    files.insert("enums.rs".into(), facts::enums(&facts::parse(&read(&dir.join("facts/enums.txt"))?)?)?);
    let rpc: Vec<&Message> = all.iter().copied().filter(|m| m.kind == "request").collect();
    let records: Vec<&Message> =
        tables.iter().filter(|(name, _)| name == METADATA_RECORDS).flat_map(|(_, messages)| messages).collect();
    let responses: Vec<&Message> = all.iter().copied().filter(|m| m.kind == "response").collect();
    files.insert("api_key.rs".into(), api_key(&rpc, &responses));
    files.insert("metadata_record.rs".into(), metadata_record(&records));
    files.insert("every.rs".into(), every(&all));
    files.insert("layouts.rs".into(), layout::emit(&tables));
    files.insert("refusals.rs".into(), refusals(root, &rpc, &responses)?);
    files.insert("mod.rs".into(), module(&all));
    Ok(files)
}

fn read(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))
}

fn refusals(root: &Path, requests: &[&Message], responses: &[&Message]) -> Result<String, String> {
    let path = root.join("crates/protocol/refusals.txt");
    let described = refusal::parse(&read(&path)?);
    if let Some(unknown) = described.keys().find(|name| requests.iter().all(|m| base(&m.name) != *name)) {
        return Err(format!("{}: there is no API {unknown}", path.display()));
    }
    let apis: Vec<_> = requests.iter().map(|m| (*m, response_to(base(&m.name), responses))).collect();
    Ok(refusal::emit(&apis, &described))
}

fn write(dir: &Path, files: &BTreeMap<String, String>) -> Result<(), String> {
    std::fs::create_dir_all(dir).map_err(|e| e.to_string())?;
    for entry in std::fs::read_dir(dir).map_err(|e| e.to_string())? {
        let path = entry.map_err(|e| e.to_string())?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !files.contains_key(&name) {
            std::fs::remove_file(&path).map_err(|e| e.to_string())?;
        }
    }
    for (name, text) in files {
        let path = dir.join(name);
        if std::fs::read_to_string(&path).is_ok_and(|old| old == *text) {
            continue;
        }
        std::fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display()))?;
    }
    Ok(())
}

fn compare(dir: &Path, files: &BTreeMap<String, String>) -> Result<(), String> {
    let mut stale: Vec<String> = files
        .iter()
        .filter(|(name, text)| std::fs::read_to_string(dir.join(name)).ok().as_ref() != Some(*text))
        .map(|(name, _)| name.clone())
        .collect();
    for entry in std::fs::read_dir(dir).map_err(|e| format!("{}: {e}", dir.display()))? {
        let name = entry.map_err(|e| e.to_string())?.file_name().to_string_lossy().into_owned();
        if !files.contains_key(&name) {
            stale.push(name);
        }
    }
    match stale.first() {
        None => Ok(()),
        Some(first) => Err(format!(
            "{} generated files differ from the schema (first: {first}); run `cargo xtask codegen`",
            stale.len()
        )),
    }
}

fn module(all: &[&Message]) -> String {
    let mut out = String::from("//! Every message of the protocol. Generated by `cargo xtask codegen`.\n\n");
    for m in all {
        line!(out, "pub mod {};", snake(&m.name));
    }
    line!(out, "pub(crate) mod api_key;");
    line!(out, "mod metadata_record;");
    line!(out, "pub(crate) mod layouts;");
    line!(out, "pub(crate) mod refusals;");
    line!(out, "mod every;");
    line!(out, "");
    for m in all {
        line!(out, "pub use {}::{};", snake(&m.name), m.name);
    }
    line!(out, "pub use metadata_record::MetadataRecord;");
    out
}

fn base(name: &str) -> &str {
    name.strip_suffix("Request").or_else(|| name.strip_suffix("Record")).unwrap_or(name)
}

fn response_to<'m>(api: &str, responses: &[&'m Message]) -> &'m Message {
    responses.iter().find(|r| r.name == format!("{api}Response")).expect("every request has a response")
}

/// Returns the first version in which the response begins with the throttle time.
fn throttle_from(name: &str, responses: &[&Message]) -> String {
    let response = response_to(name, responses);
    let first = response.fields(&response.name).first().filter(|field| field.name == "ThrottleTimeMs");
    first.map_or("i16::MAX".to_owned(), |field| field.versions.lo.to_string())
}

fn api_row(out: &mut String, m: &Message, responses: &[&Message]) {
    let name = base(&m.name);
    let stable = m.attributes.get("stable").map_or(m.versions.hi.to_string(), String::clone);
    let listeners = &m.attributes["listeners"];
    let flexible = if m.flexible.lo == i16::MAX { "i16::MAX".to_owned() } else { m.flexible.lo.to_string() };
    line!(out, "            ApiKey::{name} => &Api {{");
    line!(
        out,
        "                name: {name:?}, min: {}, stable: {stable}, max: {}, flexible_from: {flexible},",
        m.versions.lo,
        m.versions.hi
    );
    line!(
        out,
        "                broker: {}, controller: {}, forwardable: {}, cluster_action: {},",
        listeners.split(',').any(|l| l == "broker"),
        listeners.split(',').any(|l| l == "controller"),
        m.attributes.contains_key("forwardable"),
        m.attributes.contains_key("cluster-action")
    );
    line!(out, "                throttle_from: {},", throttle_from(name, responses));
    line!(out, "            }},");
}

fn api_key(requests: &[&Message], responses: &[&Message]) -> String {
    let mut out = String::from("//! The APIs of Kafka 4.4. Generated by `cargo xtask codegen`.\n\n");
    line!(out, "use crate::api::Api;");
    line!(out, "use crate::codec::Request;");
    line!(out, "use crate::messages::*;");
    line!(out, "");
    line!(out, "#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]");
    line!(out, "#[repr(i16)]");
    line!(out, "pub enum ApiKey {{");
    for m in requests {
        line!(out, "    {} = {},", base(&m.name), m.attributes["apiKey"]);
    }
    line!(out, "}}");
    line!(out, "");
    line!(out, "impl ApiKey {{");
    line!(out, "    pub const ALL: &'static [ApiKey] = &[");
    for m in requests {
        line!(out, "        ApiKey::{},", base(&m.name));
    }
    line!(out, "    ];");
    line!(out, "");
    line!(out, "    pub(crate) fn api(self) -> &'static Api {{");
    line!(out, "        match self {{");
    for m in requests {
        api_row(&mut out, m, responses);
    }
    line!(out, "        }}");
    line!(out, "    }}");
    line!(out, "}}");
    line!(out, "");
    line!(out, "impl TryFrom<i16> for ApiKey {{");
    line!(out, "    type Error = i16;");
    line!(out, "");
    line!(out, "    fn try_from(key: i16) -> Result<Self, i16> {{");
    line!(out, "        match key {{");
    for m in requests {
        line!(out, "            {} => Ok(ApiKey::{}),", m.attributes["apiKey"], base(&m.name));
    }
    line!(out, "            other => Err(other),");
    line!(out, "        }}");
    line!(out, "    }}");
    line!(out, "}}");
    for m in requests {
        let name = base(&m.name);
        let generic = if Emitter::has_lifetime(m, &m.name) { "<'_>" } else { "" };
        line!(out, "");
        line!(out, "impl Request for {}{generic} {{", m.name);
        line!(out, "    const KEY: ApiKey = ApiKey::{name};");
        let response = response_to(name, responses);
        let borrowed = if Emitter::has_lifetime(response, &response.name) { "<'r>" } else { "" };
        line!(out, "    type Response<'r> = {}{borrowed};", response.name);
        line!(out, "}}");
    }
    out
}

fn metadata_record(records: &[&Message]) -> String {
    let mut out = String::from("//! The records of the metadata log. Generated by `cargo xtask codegen`.\n\n");
    line!(out, "use crate::codec::{{Decode, Message}};");
    line!(out, "use crate::messages::*;");
    line!(out, "use crate::wire::{{DecodeError, Reader, Writer}};");
    line!(out, "");
    line!(out, "#[derive(Clone, Debug, PartialEq)]");
    line!(out, "pub enum MetadataRecord<'a> {{");
    for m in records {
        let generic = if Emitter::has_lifetime(m, &m.name) { "<'a>" } else { "" };
        line!(out, "    {}({}{generic}),", base(&m.name), m.name);
    }
    line!(out, "}}");
    line!(out, "");
    line!(out, "impl<'a> MetadataRecord<'a> {{");
    line!(out, "    pub fn api_key(&self) -> i16 {{");
    line!(out, "        match self {{");
    for m in records {
        line!(out, "            Self::{}(_) => {},", base(&m.name), m.attributes["apiKey"]);
    }
    line!(out, "        }}");
    line!(out, "    }}");
    line!(out, "");
    line!(out, "    pub fn name(&self) -> &'static str {{");
    line!(out, "        match self {{");
    for m in records {
        line!(out, "            Self::{}(_) => {:?},", base(&m.name), m.name);
    }
    line!(out, "        }}");
    line!(out, "    }}");
    line!(out, "");
    line!(
        out,
        "    pub(crate) fn read(api_key: i16, r: &mut Reader<'a>, version: i16) -> Result<Self, DecodeError> {{"
    );
    line!(out, "        Ok(match api_key {{");
    for m in records {
        line!(out, "            {} => Self::{}(Decode::decode(r, version)?),", m.attributes["apiKey"], base(&m.name));
    }
    line!(out, "            other => return Err(DecodeError::UnknownApiKey(other)),");
    line!(out, "        }})");
    line!(out, "    }}");
    line!(out, "");
    line!(out, "    pub(crate) fn write(&self, w: &mut Writer, version: i16) {{");
    line!(out, "        match self {{");
    for m in records {
        line!(out, "            Self::{}(m) => m.encode(w, version),", base(&m.name));
    }
    line!(out, "        }}");
    line!(out, "    }}");
    line!(out, "}}");
    for m in records {
        let generic = if Emitter::has_lifetime(m, &m.name) { "<'a>" } else { "" };
        line!(out, "");
        line!(out, "impl<'a> From<{}{generic}> for MetadataRecord<'a> {{", m.name);
        line!(out, "    fn from(record: {}{generic}) -> Self {{", m.name);
        line!(out, "        Self::{}(record)", base(&m.name));
        line!(out, "    }}");
        line!(out, "}}");
    }
    out
}

/// Generates a macro rather than a table, so that only its callers pay the compile time.
fn every(all: &[&Message]) -> String {
    let mut out = String::from("//! Every message, for the crate `registry`. Generated by `cargo xtask codegen`.\n\n");
    line!(out, "/// A slice of `$row!(kind, name)` for each message.");
    line!(out, "#[macro_export]");
    line!(out, "macro_rules! every_message {{");
    line!(out, "    ($row:ident) => {{");
    line!(out, "        &[");
    for m in all {
        line!(out, "            $row!({:?}, {}),", m.kind, m.name);
    }
    line!(out, "        ]");
    line!(out, "    }};");
    line!(out, "}}");
    out
}
