//! Runs the ignored tests of crates/stores against SeaweedFS and Azurite on loopback.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use acceptance::clients::Failure;
use acceptance::clients::install::{fetch, node_packages, once};
use acceptance::env::{expect, wait_until};
use acceptance::missing::Missing;
use acceptance::ports::free_ports;
use acceptance::process::{Running, WORKSPACE, cargo_command, has_program, output, target_dir};
use acceptance::stages::{Outcome, Skip};

const SEAWEEDFS: &str = "seaweedfs=4.18";
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The user may not create buckets, so that a test can have a missing one. Google's client does not sign its requests.
const IDENTITIES: &str = r#"{"identities": [
    {"name": "zwirn", "credentials": [{"accessKey": "zwirn", "secretKey": "zwirn-secret"}], "actions": ["Read", "Write", "List"]},
    {"name": "anonymous", "actions": ["Read:public", "Write:public", "List:public", "Read:missing", "List:missing"]}
]}"#;
/// The key is `zwirn-secret` in base64.
const AZURE_ACCOUNT: &str = "zwirn:endpcm4tc2VjcmV0";

/// A server that runs until it is dropped, and its port.
type Peer = (Running, u16);

pub fn stage(root: &Path) -> Result<Outcome, String> {
    let place = target_dir(root).join("stores");
    let scratch = place.join("run");
    drop(fs::remove_dir_all(&scratch));
    fs::create_dir_all(&scratch).map_err(|error| format!("{}: {error}", scratch.display()))?;
    let peers = [
        ("SeaweedFS", "ZWIRN_TEST_S3", &["peers::s3", "peers::gcs"][..], seaweedfs(&place, &scratch)),
        ("Azurite", "ZWIRN_TEST_AZURE", &["peers::azure"], azurite(root, &place, &scratch)),
    ];
    let mut test = cargo_command(root, &["test", "--quiet", "--test", "stores"]);
    test.args(WORKSPACE).args(["--", "--ignored"]);
    let (mut running, mut names, mut skips, mut count) = (Vec::new(), Vec::new(), Vec::new(), 0);
    for (name, variable, tests, peer) in peers {
        match peer {
            Ok((process, port)) => {
                test.env(variable, format!("http://127.0.0.1:{port}")).args(tests);
                running.push(process);
                names.push(name);
                count += tests.len();
            }
            Err(Failure::Skipped(missing)) => skips.push(Skip::new(name, missing)),
            Err(Failure::Failed(why)) => return Err(format!("{name}: {why}; its log is in {}", scratch.display())),
        }
    }
    if names.is_empty() {
        return Ok(Outcome::of_parts(String::new(), skips));
    }
    let printed = output(test)?;
    expect(printed.contains(&format!(" {count} passed")), || format!("{count} tests should have run: {printed}"))?;
    drop(running);
    drop(fs::remove_dir_all(&scratch));
    Ok(Outcome::of_parts(names.join(" and "), skips))
}

fn install_seaweedfs(place: &Path) -> Result<PathBuf, Failure> {
    if has_program("weed") {
        return Ok("weed".into());
    }
    if !has_program("micromamba") {
        return Err(Missing::new("neither SeaweedFS's weed nor micromamba is installed").into());
    }
    let prefix = place.join("seaweedfs/env");
    once(&place.join("seaweedfs"), SEAWEEDFS, || {
        let mut create = Command::new("micromamba");
        create.args(["create", "-q", "-y", "-c", "conda-forge", SEAWEEDFS, "-p"]).arg(&prefix);
        fetch(create)
    })?;
    Ok(prefix.join("bin/weed"))
}

fn seaweedfs(place: &Path, scratch: &Path) -> Result<Peer, Failure> {
    let mut server = Command::new(install_seaweedfs(place)?);
    fs::write(scratch.join("identities.json"), IDENTITIES).map_err(|error| error.to_string())?;
    server.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
    server.args(["-master.peers=none", "-master.volumeSizeLimitMB=128", "-volume.max=64", "-volume.minFreeSpace=0"]);
    server.args(["-s3", "-s3.ip.bind=127.0.0.1", "-s3.config=identities.json", "-s3.port.iceberg=0"]);
    server.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
    let ports = free_ports(8)?;
    for (service, ports) in ["master", "volume", "filer", "s3"].iter().zip(ports.chunks(2)) {
        server.args([format!("-{service}.port={}", ports[0]), format!("-{service}.port.grpc={}", ports[1])]);
    }
    let (process, filer, s3) = (start(server, scratch, "seaweedfs.log")?, ports[4], ports[6]);
    // A bucket is a folder of the filer, which may exist after an earlier attempt.
    for bucket in ["segments", "public"] {
        wait_for(filer, &format!("POST /buckets/{bucket}/"), &["201", "409"])?;
    }
    // A write needs a volume, and the volume server is the last to join.
    wait_for(ports[0], "GET /dir/assign?collection=public", &["200"])?;
    wait_for(s3, "GET /public?list-type=2", &["200"])?;
    Ok((process, s3))
}

fn azurite(root: &Path, place: &Path, scratch: &Path) -> Result<Peer, Failure> {
    let modules = node_packages(&root.join("acceptance/clients/azurite"), &place.join("azurite"))?;
    let port = free_ports(1)?[0];
    let mut server = Command::new("node");
    server.arg(modules.join("azurite/dist/src/blob/main.js")).env("AZURITE_ACCOUNTS", AZURE_ACCOUNT);
    server.args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
    server.args(["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]);
    let process = start(server, scratch, "azurite.log")?;
    wait_for(port, "GET /zwirn?comp=list", &["400", "403"])?;
    Ok((process, port))
}

fn start(mut command: Command, dir: &Path, log: &str) -> Result<Running, String> {
    let mut spawn = || {
        let log = File::create(dir.join(log))?;
        command.current_dir(dir).stdout(log.try_clone()?).stderr(log).spawn()
    };
    spawn().map(Running).map_err(|error| format!("the server cannot start: {error}"))
}

/// Repeats a request without a body until it gets one of these statuses.
fn wait_for(port: u16, request: &str, statuses: &[&str]) -> Result<(), String> {
    let status = || {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(Duration::from_secs(15)))?;
        let head = format!("{request} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: 0\r\n\r\n");
        socket.write_all(head.as_bytes())?;
        let mut line = [0; "HTTP/1.1 200".len()];
        socket.read_exact(&mut line).map(|()| String::from_utf8_lossy(&line).into_owned())
    };
    let ask = || {
        let line = status().map_err(|error| error.to_string())?;
        expect(statuses.iter().any(|status| line.ends_with(status)), || line.clone())
    };
    wait_until(START_TIMEOUT, request, ask).map(drop)
}
