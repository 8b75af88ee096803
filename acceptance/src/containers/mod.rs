//! Runs compose files that were written for other Kafka images with Zwirn's image in their place.

mod compose;
mod engine;
mod load;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::env::{expect, wait_until};
pub use engine::are_possible;
use engine::{Container, Network, Service};

const READY_MAX: Duration = Duration::from_secs(30);
const COMMAND_MAX: Duration = Duration::from_secs(60);

/// Starts the services of a file and has a client of each broker write and read. Returns a remark for each.
pub fn try_file(file: &Value, dir: &Path, archive: &Path, work: &Path) -> Result<Vec<String>, String> {
    let mut network = Network::new(work, archive)?;
    let services = compose::services(file, dir, &network)?;
    let mut containers = network.start(&services)?;
    let (mut remarks, mut is_first) = (Vec::new(), true);
    for (service, container) in services.iter().zip(&mut containers) {
        let remark = match addresses(service, file) {
            addresses if addresses.is_empty() => check_without_client(service, container)?,
            addresses => {
                for address in &addresses {
                    write_and_read(&network, service, container, address, file, std::mem::take(&mut is_first))
                        .map_err(|why| format!("{}: {why}", service.name))?;
                }
                addresses.join(" ")
            }
        };
        let check = compose::health_check(file, &service.name);
        let healthy = match check {
            Some(check) => {
                let check: Vec<&str> = check.iter().map(String::as_str).collect();
                let ask = || container.exec(&check, "", COMMAND_MAX)?.good().map(drop);
                wait_until(READY_MAX, "the health check", ask).map_err(|why| format!("{}: {why}", service.name))?;
                ", healthy"
            }
            None => "",
        };
        remarks.push(format!("{}: {remark}{healthy}", service.name));
    }
    // An engine signals only the first process, so that must be the server.
    if let ([service], [container]) = (&services[..], &mut containers[..])
        && service.command.len() == 1
    {
        let code = container.stop()?;
        if code != 0 {
            return Err(format!("{} ended with {code} when it was stopped: {}", service.name, container.log()));
        }
    }
    Ok(remarks)
}

/// Checks a service without a client address: a server must keep running, and a setup job must exit with 0.
fn check_without_client(service: &Service, container: &mut Container) -> Result<String, String> {
    let is_job = !is_server(service) && !service.env.iter().any(|(name, _)| name.ends_with("PROCESS_ROLES"));
    if is_job {
        wait_until(COMMAND_MAX, "the container to exit", || {
            container.ended().map(drop).ok_or_else(|| container.log())
        })?;
    }
    match container.ended() {
        None => Ok("running, not checked by a client".to_owned()),
        Some(0) if is_job => Ok("exited with 0".to_owned()),
        Some(code) => Err(format!("ended with {code}: {}", container.log())),
    }
}

fn is_server(service: &Service) -> bool {
    let is_start = |word: &str| {
        ["/docker/run", "/docker/launch", "run.sh", "kafka-server-start"].iter().any(|script| word.contains(script))
    };
    service.command.iter().any(|word| is_start(word))
}

/// Returns a broker's advertised plain-text addresses, or those that the file's `x-client` names.
fn addresses(service: &Service, file: &Value) -> Vec<String> {
    if let Some(named) = file["x-client"]["addresses"][&service.name].as_str() {
        return named.split(' ').filter(|address| !address.is_empty()).map(str::to_owned).collect();
    }
    let get =
        |names: [&str; 2]| service.env.iter().find(|(name, _)| names.contains(&name.as_str())).map(|(_, v)| v.as_str());
    let roles = get(["KAFKA_PROCESS_ROLES", "KAFKA_CFG_PROCESS_ROLES"]);
    if !is_server(service) || roles.is_some_and(|roles| !roles.contains("broker")) {
        return Vec::new();
    }
    let advertised = get(["KAFKA_ADVERTISED_LISTENERS", "KAFKA_CFG_ADVERTISED_LISTENERS"]);
    let advertised = advertised.unwrap_or("PLAINTEXT://localhost:9092");
    let map =
        get(["KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP"]).unwrap_or_default();
    let is_plain = |name: &str| {
        let mut pairs = map.split(',').filter_map(|pair| pair.trim().split_once(':'));
        pairs
            .find(|(other, _)| *other == name)
            .map_or(name.starts_with("PLAINTEXT"), |(_, protocol)| protocol == "PLAINTEXT")
    };
    let listeners = advertised.split(',').filter_map(|listener| listener.trim().split_once("://"));
    let clients = listeners.filter(|(name, _)| *name != "CONTROLLER" && is_plain(name));
    // `host.docker.internal` is the engine's host, where published ports are on `localhost`.
    clients.map(|(_, address)| address.replace("host.docker.internal", "localhost")).collect()
}

/// The client runs on the host if the address is a published port, and otherwise in the container.
fn write_and_read(
    network: &Network,
    service: &Service,
    container: &mut Container,
    address: &str,
    file: &Value,
    is_member: bool,
) -> Result<(), String> {
    let topic = format!("try-{}", address.replace([':', '[', ']'], "-"));
    let config = file["x-client"]["config"].as_str();
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "9092"));
    let is_published = service.ports.iter().any(|(published, _)| published.to_string() == port);
    let is_outside = is_published && ["localhost", "127.0.0.1"].contains(&host) && config.is_none();
    let tool = |container: &Container, line: &str, input: &str| {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.extend(["--bootstrap-server", address, "--topic", &topic]);
        words.extend(config.into_iter().flat_map(|path| ["--command-config", path]));
        match is_outside {
            true => network.client(&words, input, COMMAND_MAX)?.good(),
            false => container.exec(&words, input, COMMAND_MAX)?.good(),
        }
    };
    let with_log = |why: String, container: &Container| format!("{address}: {why}\n{}", container.log());
    wait_until(READY_MAX, "a listener", || {
        if let Some(code) = container.ended() {
            return Err(format!("ended with {code}"));
        }
        // A published port accepts connections before the broker does.
        let own = if is_outside { service.ports.iter().find(|(p, _)| p.to_string() == port) } else { None };
        let port = own.map_or(port.to_owned(), |(_, own)| own.to_string());
        container
            .exec(&["nc", "-z", if is_outside { &service.name } else { host }, &port], "", COMMAND_MAX)?
            .good()
            .map(drop)
    })
    .map_err(|why| with_log(why, container))?;
    // The default replication factor may need brokers that are still starting.
    wait_until(READY_MAX, "a topic", || {
        tool(container, "kafka-topics --create --if-not-exists --partitions 1", "").map(drop)
    })
    .map_err(|why| with_log(why, container))?;
    tool(container, "kafka-console-producer", "first\nsecond\n").map_err(|why| with_log(why, container))?;
    // Only one consumer joins a group, because that takes longer.
    let start = if is_member { "--from-beginning" } else { "--partition 0 --offset earliest" };
    let read = tool(container, &format!("kafka-console-consumer {start} --max-messages 2 --timeout-ms 20000"), "");
    read.and_then(|read| read.has("first\nsecond\n")).map_err(|why| with_log(why, container))?;
    // The broker must refuse the logins of these client configurations.
    for config in file["x-client"]["refused"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let list = ["kafka-topics", "--list", "--bootstrap-server", address, "--command-config", config];
        let output = container.exec(&list, "", COMMAND_MAX)?;
        let is_refused =
            output.code != Some(0) && format!("{}{}", output.stdout, output.stderr).contains("uthentication failed");
        expect(is_refused, || output.complaint("the login should be refused"))?;
    }
    Ok(())
}

/// Runs the files of `files.json`, which has the settings of published compose files and some mistakes. Unless `all` is set,
/// it runs only those with `x-always`. Returns their number.
pub fn check(archive: &Path, work: &Path, all: bool) -> Result<usize, String> {
    let mut files: Vec<Value> = serde_json::from_str(include_str!("files.json")).map_err(|error| error.to_string())?;
    files.retain(|file| all || file["x-always"] == true);
    let dir = work.with_extension("files");
    for file in &files {
        let source = file["x-source"].as_str().unwrap_or_default();
        for (name, text) in file["x-files"].as_object().into_iter().flatten() {
            put(&dir.join(name), text.as_str().unwrap_or_default())?;
        }
        let result = match file["x-refused"].as_str() {
            Some(why) => refused(file, &dir, archive, work, why),
            None => try_file(file, &dir, archive, work),
        };
        println!("    {source}: {}", result.map_err(|why| format!("{source}: {why}"))?.join("; "));
    }
    Ok(files.len())
}

fn put(path: &Path, text: &str) -> Result<(), String> {
    let write = || {
        path.parent().map(fs::create_dir_all).transpose()?;
        fs::write(path, text)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    };
    write().map_err(|error| format!("{}: {error}", path.display()))
}

/// Checks that each container exits and logs the reason `why`.
fn refused(file: &Value, dir: &Path, archive: &Path, work: &Path, why: &str) -> Result<Vec<String>, String> {
    let mut network = Network::new(work, archive)?;
    let services = compose::services(file, dir, &network)?;
    for mut container in network.start(&services)? {
        wait_until(READY_MAX, "the container to exit", || container.ended().map(drop).ok_or_else(|| container.log()))?;
        let log = container.log();
        if !log.contains(why) {
            return Err(format!("the log should contain {why:?}: {log}"));
        }
    }
    Ok(vec!["refused".to_owned()])
}

/// `cargo xtask compose FILE...`. It calls `archive` for the image once a file has something to start.
pub fn run(archive: &dyn Fn() -> Result<PathBuf, String>, work: &Path, files: &[&str]) -> Result<(), String> {
    let mut failed = 0;
    for name in files {
        match run_file(Path::new(name), archive, work) {
            Ok(remarks) => println!("{name}: good: {}", remarks.join("; ")),
            Err(why) => {
                failed += 1;
                println!("{name}: FAILED: {why}");
            }
        }
    }
    if failed == 0 { Ok(()) } else { Err(format!("{failed} of {} files failed", files.len())) }
}

fn run_file(path: &Path, archive: &dyn Fn() -> Result<PathBuf, String>, work: &Path) -> Result<Vec<String>, String> {
    let path = path.canonicalize().map_err(|error| error.to_string())?;
    let dir = path.parent().unwrap_or(Path::new("/"));
    let file = load::load(&fs::read_to_string(&path).map_err(|error| error.to_string())?, dir)?;
    let (kafka, others) = compose::service_names(&file);
    if kafka.is_empty() {
        return Err(format!(
            "nothing was started, because no service has one of the images {}",
            compose::KAFKA.join(", ")
        ));
    }
    let mut remarks = try_file(&file, dir, &archive()?, work)?;
    remarks.extend((!others.is_empty()).then(|| format!("not started: {}", others.join(", "))));
    Ok(remarks)
}
