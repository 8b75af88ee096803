//! `zwirn storage remote verify` and `zwirn verify` against a real node and a file store.

#[allow(dead_code)]
mod one_node;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use one_node::Node;

const SETTINGS: &str = "remote.log.storage.system.enable=true\nremote.log.manager.task.interval.ms=100\n\
    log.initial.task.delay.ms=100\nlog.retention.check.interval.ms=100\n\
    rlmm.config.remote.log.metadata.topic.num.partitions=1\nrlmm.config.remote.log.metadata.topic.replication.factor=1\n\
    rlmm.config.remote.log.metadata.topic.min.isr=1\n";

fn wait_for(node: &Node, field: &str) {
    let begun = Instant::now();
    loop {
        let (_, text) = remote(node, &["describe", "--json"]);
        if text.contains(field) {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{field} is not in {text}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn remote(node: &Node, args: &[&str]) -> (Option<i32>, String) {
    zwirn(node, &[&["storage", "remote"], args].concat())
}

fn zwirn(node: &Node, args: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zwirn"));
    let output = command.args(args).args(["--bootstrap-server", &node.address()]).output();
    let output = output.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Returns the objects with the batches of the only partition, in order.
fn log_objects(store: &Path) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files = entries(store.to_owned()).flat_map(|topic| entries(topic.join("0")));
    let mut objects: Vec<_> = files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    objects.sort();
    objects
}

#[test]
fn missing_damaged_and_unlisted_segments_are_found() {
    let tmp = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let (dir, store) = (tmp.join("remote-verify"), tmp.join("remote-verify/store"));
    let node =
        Node::start("remote-verify", 1024, &format!("{SETTINGS}zwirn.remote.storage=file:{}\n", store.display()));
    fs::create_dir(&store).unwrap();
    let file = dir.join("server.properties").display().to_string();
    let expect = |options: &[&str], code: i32, parts: &[&str]| {
        let (found, text) = remote(&node, &[&["verify", "-c", &file], options].concat());
        assert!(found == Some(code) && parts.iter().all(|part| text.contains(part)), "{found:?}\n{text}");
    };
    let delete_records = |topic: &str, offset: i64| {
        let json = format!(r#"{{"version":1,"partitions":[{{"topic":"{topic}","partition":0,"offset":{offset}}}]}}"#);
        fs::write(dir.join("offsets.json"), json).unwrap();
        node.tool(&format!("delete-records --offset-json-file {}", dir.join("offsets.json").display()), b"");
    };
    node.tool(
        "topics --create --topic t --config remote.storage.enable=true --config internal.segment.bytes=16384",
        b"",
    );
    // Each record fills a segment.
    for _ in 0..5 {
        node.tool("console-producer --topic t", format!("{}\n", "x".repeat(10_000)).as_bytes());
    }
    wait_for(&node, r#""copied_to":3"#);
    expect(&[], 0, &["Intact segments: 4. Findings: 0."]);

    let objects = log_objects(&store);
    let intact = fs::read(&objects[2]).unwrap();
    let mut flipped = intact.clone();
    flipped[5_000] ^= 1;
    fs::write(&objects[2], &flipped).unwrap();
    expect(&[], 1, &["t-0: damaged: offsets 2 to 2", "still has these offsets on its disk"]);
    expect(&["--objects-only"], 0, &["Intact segments: 4."]);

    fs::write(&objects[2], intact).unwrap();
    node.tool("configs --alter --topic t --add-config local.retention.bytes=1", b"");
    wait_for(&node, r#""local_start":4"#);
    // This leaves the objects in the broker's cache.
    assert!(node.tool("verify --topic t", b"").contains("The store has returned all remote records of 1 partition."));
    fs::write(&objects[2], flipped).unwrap();
    fs::remove_file(&objects[1]).unwrap();
    let lost = "Offsets 1 to 1 are not on the leader's disk";
    expect(&[], 1, &["missing: offsets 1 to 1", lost, "damaged: offsets 2 to 2", "Intact segments: 2. Findings: 2."]);
    expect(&["--objects-only", "--json"], 1, &[r#""kind":"missing""#, r#""intact_segments":3"#]);
    let (code, text) = zwirn(&node, &["verify", "--topic", "t"]);
    assert!(code == Some(2) && text.contains("t-0: unknown: the remote offsets 1 to 2 were not read"), "{text}");

    fs::rename(&store, dir.join("away")).unwrap();
    expect(&[], 2, &["t-0: unknown: 4 of its segments could not be read", "Findings: 0."]);
    fs::rename(dir.join("away"), &store).unwrap();

    delete_records("t", 3);
    expect(&[], 0, &["Intact segments: 1. Findings: 0."]);
    delete_records("__remote_log_metadata", -1);
    expect(&[], 1, &["t-0: unlisted: offsets 3 to 3"]);
}
