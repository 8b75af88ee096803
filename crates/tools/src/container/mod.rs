//! What the first process of a container makes of its variables and mounted files: the configuration of a node, and its
//! first format. The variables are those of the images apache/kafka, confluentinc/cp-kafka and bitnami/kafka.

mod bitnami;
mod jaas_file;
mod kafka;
mod settings;
mod variables;

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use metadata::config::{NodeConfig, Outside, broker_key, decode_node_properties, nearest_broker_key, parse_properties};
use storage::MetaProperties;
use storage::real::RealDisk;

use crate::storage::{self as format, directories};
use crate::terminal::Terminal;
use jaas_file::JaasFile;
use settings::Settings;
use variables::{Variables, variable_of};

/// What somebody mounts to have their own file.
const MOUNTED: &str = "/mnt/shared/config/server.properties";
const MOUNTED_BITNAMI: &str = "/bitnami/kafka/config";
/// Of apache/kafka, so that nodes without one find each other.
const CLUSTER_ID: &str = "5L6g3nShT-eMCtK--X86sw";
/// Enough for any configuration or secret.
const FILE_MAX: u64 = 4 << 20;

/// A node as a container's surroundings want it.
pub struct Wanted {
    config: NodeConfig,
    /// Its `server.properties`. There are secrets in it.
    pub properties: String,
    /// The server's `KAFKA_OPTS`, which name its JAAS file.
    pub kafka_opts: String,
    /// By the variables of bitnami/kafka.
    pub is_bitnami: bool,
    /// What its user should know, and never a secret.
    pub remarks: Vec<String>,
    cluster_id: Option<(String, &'static str)>,
    /// For `storage format`.
    format_options: Vec<String>,
    scram: Vec<bitnami::ScramUser>,
}

/// How things are outside of the variables.
pub struct Place<'a> {
    /// The start script of bitnami/kafka was called.
    pub is_bitnami: bool,
    /// A file that was mounted where the configuration would be written.
    pub mounted: Option<String>,
    /// The directory for data, if no variable names one; told whether the variables are Bitnami's.
    pub data_dir: &'a dyn Fn(bool) -> String,
}

/// `args`: `NAME=VALUE`, which count before the environment.
pub fn wanted(args: &[String], place: &Place<'_>) -> Result<Wanted, String> {
    let env = std::env::vars_os().map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
    let mut remarks = Vec::new();
    let mut variables = Variables::read(env, args, &read_file, &mut remarks)?;
    let has_bitnami_files =
        ["server.properties", jaas_file::FILE_NAME].iter().any(|name| Path::new(MOUNTED_BITNAMI).join(name).exists());
    let is_bitnami = place.is_bitnami || variables.are_bitnamis() || has_bitnami_files;
    let jaas_file = if is_bitnami { JaasFile::find(&variables, &read_file)? } else { JaasFile::None };
    let mut settings = Settings::default();
    let mounted = mounted_file(&variables, place, is_bitnami);
    if let Some(path) = &mounted {
        let bytes = read_bytes(path).map_err(|error| format!("{path}: {error}"))?;
        let text = decode_node_properties(&bytes, &|dir| Path::new(dir).exists());
        parse_properties(&text).into_iter().for_each(|p| settings.set(&p.key, p.value, path));
    }
    let mut scram = Vec::new();
    if is_bitnami {
        // That image leaves a mounted file as it is.
        if mounted.is_none() {
            commands(&mut variables)?;
            put(&variables, true, &mut settings, &mut remarks);
            // That image's own file has single copies. Only who has no number is alone for certain.
            if !settings.has("node.id") && !settings.has("broker.id") {
                kafka::one_copy(&mut settings);
            }
            kafka::single_node(&mut settings, &mut remarks)?;
            kafka::one_copy(&mut settings);
            bitnami::stores(&variables, &read_file, &mut settings)?;
            scram = bitnami::log_ins(&variables, &jaas_file, &mut settings, &mut remarks)?;
        }
    } else {
        put(&variables, false, &mut settings, &mut remarks);
        kafka::stores(&variables, &read_file, &mut settings)?;
        kafka::listeners(&mut settings);
        kafka::single_node(&mut settings, &mut remarks)?;
        kafka::alone(&mut settings, &mut remarks);
    }
    if !settings.has("log.dirs") && !settings.has("log.dir") {
        settings.set("log.dirs", (place.data_dir)(is_bitnami), "");
    }
    drop_unknown(&mut settings, is_bitnami, &mut remarks);
    let properties = settings.text();
    let kafka_opts = jaas_file.kafka_opts(&variables);
    let env = |name: &str| if name == "KAFKA_OPTS" { Some(kafka_opts.clone()) } else { std::env::var(name).ok() };
    let outside = Outside { env: &env, file: &|path| crate::files::read_text(path) };
    let (config, _) = NodeConfig::from_text_and(&properties, "", &[], Some(&outside)).map_err(|errors| {
        let explain = |error: &metadata::config::ConfigError| {
            let value = error.value.as_ref().map(|value| format!("={value}")).unwrap_or_default();
            let name = match settings.origin(&error.key) {
                Some(origin) if origin.starts_with('/') => format!("{origin}: {}", error.key),
                Some(origin) => origin.to_owned(),
                None => variable_of(&error.key, is_bitnami),
            };
            format!("{name}{value}: {}", error.message)
        };
        errors.iter().map(explain).collect::<Vec<_>>().join("\n  ")
    })?;
    let cluster_id = cluster_id(&variables)?;
    let first = variables.get("KAFKA_INITIAL_CONTROLLERS").map(|all| format!("--initial-controllers={all}"));
    let mut format_options: Vec<String> = first.into_iter().collect();
    let more = variables.get("STORAGE_FORMAT_ARGS").unwrap_or_default();
    format_options.extend(more.split_whitespace().map(str::to_owned));
    Ok(Wanted { config, properties, kafka_opts, is_bitnami, remarks, cluster_id, format_options, scram })
}

fn bitnami_dir(variables: &Variables) -> &str {
    variables.get("KAFKA_MOUNTED_CONF_DIR").unwrap_or(MOUNTED_BITNAMI)
}

fn mounted_file(variables: &Variables, place: &Place<'_>, is_bitnami: bool) -> Option<String> {
    let usual = match is_bitnami {
        true => format!("{}/server.properties", bitnami_dir(variables)),
        false => MOUNTED.to_owned(),
    };
    if Path::new(&usual).exists() { Some(usual) } else { place.mounted.clone() }
}

fn put(variables: &Variables, is_bitnami: bool, settings: &mut Settings, remarks: &mut Vec<String>) {
    for (name, key, value) in variables.settings(is_bitnami) {
        let other = settings.origin(&key).filter(|origin| !origin.starts_with('/')).map(str::to_owned);
        if let Some(other) = other.filter(|_| settings.get(&key).is_some_and(|before| before != value)) {
            remarks.push(format!("{other} and {name} differ; {name} counts"));
        }
        settings.set(&key, value, name);
    }
}

/// Variables whose value is what a command prints.
fn commands(variables: &mut Variables) -> Result<(), String> {
    for (name, of) in [
        ("KAFKA_BROKER_ID_COMMAND", "KAFKA_CFG_BROKER_ID"),
        ("KAFKA_NODE_ID_COMMAND", "KAFKA_CFG_NODE_ID"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS_COMMAND", "KAFKA_CFG_CONTROLLER_QUORUM_VOTERS"),
    ] {
        let Some(command) = variables.get(name) else { continue };
        let output =
            Command::new("sh").args(["-c", command]).output().map_err(|error| format!("{name}: sh: {error}"))?;
        if !output.status.success() {
            return Err(format!("{name}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()));
        }
        variables.set(of, String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    Ok(())
}

/// Says what no part of Kafka knows, and leaves it out.
fn drop_unknown(settings: &mut Settings, is_bitnami: bool, remarks: &mut Vec<String>) {
    let is_known = |key: &str| {
        let prefixes = ["listener.name.", "config.providers.", "zookeeper.", "rsm.config.", "rlmm.config."];
        let others = ["super.users", "allow.everyone.if.no.acl.found"];
        broker_key(key).is_some() || others.contains(&key) || prefixes.iter().any(|prefix| key.starts_with(prefix))
    };
    let of_variables = settings.origins().filter(|(key, origin)| !origin.starts_with('/') && !is_known(key));
    let unknown: Vec<(String, String)> =
        of_variables.map(|(key, origin)| (key.to_owned(), origin.to_owned())).collect();
    for (key, origin) in unknown {
        settings.remove(&key);
        remarks.push(match nearest_broker_key(&key) {
            Some(nearest) => format!("{origin} is no setting; did you mean {}?", variable_of(nearest, is_bitnami)),
            None => format!("{origin} is no setting of Apache Kafka 4.3, and is ignored"),
        });
    }
}

fn cluster_id(variables: &Variables) -> Result<Option<(String, &'static str)>, String> {
    let names = ["CLUSTER_ID", "KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"];
    let mut given = names.into_iter().filter_map(|name| Some((variables.get(name)?.to_owned(), name)));
    let Some(first) = given.next() else { return Ok(None) };
    match given.find(|(id, _)| *id != first.0) {
        Some((_, other)) => Err(format!("{} and {other} differ: a cluster has one id", first.1)),
        None => Ok(Some(first)),
    }
}

fn read_bytes(path: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes) }
}

fn read_file(path: &str) -> io::Result<String> {
    read_bytes(path).map(|bytes| text::decode_text(&bytes))
}

impl Wanted {
    pub fn directories(&self) -> Vec<PathBuf> {
        directories(&self.config)
    }

    /// Formats what is not formatted yet, and returns what the log should say. Directories with data keep what they have.
    pub fn format(&self) -> Result<Vec<String>, String> {
        let dirs = self.directories();
        let failed = |error: io::Error| error.to_string();
        let read = dirs.iter().map(|dir| MetaProperties::read(&RealDisk, dir).map_err(failed));
        let metas: Vec<_> = read.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect();
        if let Some(fault) = metas.iter().filter(|meta| meta.version == 0).find_map(format::check::fault_of) {
            return Err(format!("{}: meta.properties: {fault}", dirs[0].display()));
        }
        let found = metas.iter().find_map(|meta| meta.cluster_id.as_deref());
        let given = self.cluster_id.as_ref();
        let id = found.or(given.map(|(given, _)| given.as_str())).unwrap_or(CLUSTER_ID);
        let other = given.filter(|(given, _)| given != id).map(|(given, name)| {
            format!("{name}={given} has no effect: {} belongs to cluster {id}, and stays with it", dirs[0].display())
        });
        let mut said = Vec::new();
        let mut terminal = Terminal { out: &mut said, err: &mut Vec::new() };
        if metas.iter().any(|meta| meta.directory_id.is_none()) {
            format::restore::run(&self.config, Some(id), &mut terminal)?;
        }
        format::format_first(&self.config, id, &self.format_options, &self.scram, &mut terminal)?;
        // The records that it begins with have salted passwords in them.
        let said = String::from_utf8_lossy(&said).into_owned();
        let done = said.lines().filter(|line| line.starts_with("Formatting") || line.starts_with("Wrote"));
        Ok(other.into_iter().chain(done.map(str::to_owned)).collect())
    }
}
