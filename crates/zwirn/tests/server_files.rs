//! Which configuration files `zwirn server` accepts. The checks open no socket.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const META_PROPERTIES: &str = "version=1\ncluster.id=bGltaXRlZC1ub2RlLWxpbQ\nnode.id=1\n";

/// Returns an empty directory, and a configuration that keeps its logs there.
fn node(name: &str) -> (PathBuf, String) {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).expect("the directory can be created");
    let text = format!(
        "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@127.0.0.1:9093\n\
         listeners=PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093\ncontroller.listener.names=CONTROLLER\n\
         log.dirs={}\n",
        dir.display()
    );
    (dir, text)
}

/// Returns whether the check passes, and its output.
fn check(dir: &Path, file: &[u8], flag: &str) -> (bool, String) {
    let path = dir.join("server.properties");
    fs::write(&path, file).expect("the file can be written");
    let output = Command::new(env!("CARGO_BIN_EXE_zwirn")).arg("server").arg(path).arg(flag).output().expect("it runs");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn a_contradiction_stops_only_the_check_and_the_first_start() {
    let (dir, text) = node("contradiction");
    let file = text + "group.consumer.session.timeout.ms=3000\n";
    let passes = |flag| {
        let (passed, output) = check(&dir, file.as_bytes(), flag);
        assert!(output.contains("server.properties:7: group.consumer.session.timeout.ms=3000: must be"), "{output}");
        passed
    };
    assert!(!passes("--check") && !passes("--check-start"));
    let metadata = dir.join("__cluster_metadata-0");
    fs::create_dir(&metadata).expect("the directory can be created");
    fs::write(metadata.join("00000000000000000000.log"), "").expect("the file can be written");
    fs::write(dir.join("meta.properties"), META_PROPERTIES).expect("the file can be written");
    assert!(!passes("--check") && passes("--check-start"));
}

#[test]
fn the_check_of_a_start_covers_the_directories_and_the_http_address() {
    let (dir, text) = node("check-start");
    let refuses = |line: &str, why: &str| {
        let (passed, output) = check(&dir, format!("{text}{line}\n").as_bytes(), "--check-start");
        assert!(!passed && output.contains(why), "{line}: {output}");
    };
    refuses("", "is not formatted");
    fs::write(dir.join("meta.properties"), META_PROPERTIES.replace("node.id=1", "node.id=2")).expect("it is written");
    refuses("", "does not have node.id=1");
    fs::write(dir.join("meta.properties"), META_PROPERTIES).expect("the file can be written");
    assert!(check(&dir, text.as_bytes(), "--check-start").0);
    refuses("zwirn.http.listen=127.0.0.1", "not HOST:PORT");
    refuses(&format!("metadata.log.dir={0}\nlog.dirs={0}/typo", dir.display()), "there is no other");
    refuses("zwirn.http.listen=127.0.0.1:9404,:9404", "includes");
    refuses("zwirn.http.listen=:9092", "has the port of the listener");
}

#[test]
fn the_file_and_the_files_that_it_refers_to_may_be_utf_16() {
    let utf16 = |text: &str| -> Vec<u8> {
        format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let (dir, text) = node("utf-16");
    let values = dir.join("values.properties");
    fs::write(&values, utf16("partitions=3\n")).expect("the file can be written");
    let text = format!(
        "{text}config.providers=file\n\
         config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider\n\
         num.partitions=${{file:{}:partitions}}\n",
        values.display()
    );
    let (passed, output) = check(&dir, &utf16(&text), "--check");
    assert!(passed, "{output}");
}
