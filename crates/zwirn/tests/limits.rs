//! One client or visitor against a real node: connections, descriptors, the page's memory, and names in the tools' output.

mod one_node;

use std::io::Write;
use std::net::TcpStream;

use one_node::Node;

const PRODUCE: &str = "console-producer --topic t --compression-codec gzip --command-property max.request.size=99000000 \
                       --command-property buffer.memory=99000000";

/// Opens connections until the broker refuses one.
fn leak(node: &Node, client_id: &str) -> Vec<TcpStream> {
    std::iter::from_fn(|| node.greet(client_id)).take(400).collect()
}

#[test]
fn max_connections_holds_on_the_only_listener_except_for_a_few_of_each_node() {
    let node = Node::start("max-connections", 1024, "max.connections=20\n");
    let clients = leak(&node, "app");
    assert!((15..=20).contains(&clients.len()), "{}", clients.len());
    assert_eq!([leak(&node, "2").len(), leak(&node, "1").len()], [0, 48]);
}

#[test]
fn clients_leave_descriptors_for_probes_and_nodes() {
    let node = Node::start("descriptors", 256, "");
    let clients = leak(&node, "app");
    assert!((100..192).contains(&clients.len()), "{}", clients.len());
    assert!(node.greet("1").is_some());
    assert_eq!(["/healthz", "/readyz", "/metrics"].map(|path| node.get(path).0), [200; 3]);
}

#[test]
fn stalled_frames_give_way_to_a_request_that_needs_their_memory() {
    let node = Node::start("stalled-frames", 1024, "message.max.bytes=20000000\nqueued.max.request.bytes=104857600\n");
    // The first frame fills the memory that needs no reservation, and then reserves all that its client may have.
    let mut stalled = node.connect();
    stalled.write_all(&[&100_000_000_u32.to_be_bytes()[..], &vec![0; 90_000_000]].concat()).unwrap();
    node.tool("producer-perf-test --topic t --num-records 3 --record-size 9000000 --throughput -1 --command-property max.request.size=99000000", b"");
    assert_eq!(node.tool("get-offsets --topic t", b""), "t:0:3\n");
    assert!(stalled.write_all(&vec![0; 9_000_000]).is_err());
    assert!(node.get("/metrics").1.contains("\nzwirn_receive_buffer_bytes 0\n"));
}

#[test]
#[cfg(target_os = "linux")]
fn the_largest_requests_and_batches_together_fit_twice_the_budget() {
    let node = Node::start("largest", 1024, "zwirn.memory.max.bytes=268435456\nlog.cleaner.backoff.ms=100\n");
    let settings = "--config cleanup.policy=compact --config compression.type=zstd --config segment.ms=1";
    node.tool(&format!("topics --create --topic t {settings} --config min.cleanable.dirty.ratio=0"), b"");
    let record = [&b"key\t"[..], &vec![b'a'; 90_000_000], b"\n"].concat();
    let padded = [&b"\0\x12\0\0\0\0\0\0\0\0"[..], &record].concat();
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                node.tool(&format!("{PRODUCE} --reader-property parse.key=true --request-timeout-ms 100000"), &record)
            });
        }
        for _ in 0..6 {
            scope.spawn(|| (0..3).for_each(|_| drop(node.call(&padded))));
        }
        scope.spawn(|| (0..10).for_each(|_| drop(node.tool("get-offsets --topic t --time 1", b""))));
    });
    assert_eq!(node.tool("get-offsets --topic t", b""), "t:0:3\n");
    assert!(node.peak_mib() < 450, "{} MiB", node.peak_mib());
}

#[test]
fn visitors_who_do_not_read_use_up_the_budget_but_not_its_reserve() {
    let node = Node::start("page-memory", 1024, "zwirn.memory.max.bytes=419430400\n");
    node.tool(PRODUCE, &[vec![b'a'; 15 << 20], b"\nsmall\n".to_vec()].concat());
    // The node closes a stalled visitor after 10 s. One visitor leaves too little for the next, so the test does not race with that.
    let mut visitors = Vec::new();
    let mut refused = loop {
        match node.begin_get("/api/v1/topics/t/records/0/0") {
            (200, socket) if visitors.len() < 40 => visitors.push(socket),
            (503, socket) if !visitors.is_empty() => break socket,
            (status, _) => panic!("visitor {} got status {status}", visitors.len()),
        }
    };
    assert!(std::io::read_to_string(&mut refused).unwrap().contains("memory budget of 50 MiB"));
    assert_eq!(node.get("/api/v1/topics/t/records/0/1").0, 200);
}

#[test]
fn json_that_expands_kills_only_the_decoder() {
    let node = Node::start("page-decoder", 1024, "");
    // Each object takes a hundred times its text, so the second value needs 250 MiB and the third a second, larger process.
    let value = |objects: usize| format!("{{\"id\":7,\"x\":[{}0]}}\n", r#"{"":0},"#.repeat(objects));
    node.tool(PRODUCE, [0, 400_000, 12_000].map(value).concat().as_bytes());
    let (mut body, mut cursor) = (String::new(), Some(String::new()));
    while let Some(position) = cursor {
        let slice = node.get(&format!("/api/v1/topics/t/search?field=id%3D7&cursor={position}")).1;
        cursor = slice.split(r#""cursor":""#).nth(1).and_then(|rest| rest.split('"').next()).map(str::to_owned);
        body += &slice;
    }
    assert!(body.contains(r#""offset":0"#) && body.contains(r#""offset":2"#), "{body}");
    let is_limited = cfg!(target_os = "linux") && std::env::var_os("ZWIRN_PORTABLE").is_none();
    assert_eq!(body.contains("needs more than 64 MiB"), is_limited, "{body}");
}

#[test]
fn the_password_in_the_registrys_url_is_hidden() {
    let node = Node::start("registry-url", 1024, "zwirn.console.schema.registry.url=http://ann:s3/cret@127.0.0.1:1\n");
    let described = node.tool("configs --describe --all --entity-type brokers --entity-name 1", b"");
    for text in [described, node.get("/api/v1/nodes/1/configs").1] {
        assert!(text.contains("http://[hidden]@127.0.0.1:1") && !text.contains("/cret"));
    }
}

#[test]
fn names_from_clients_stay_in_their_rows() {
    const NAME: &str = "a\x1b[2J\nforged";
    let node =
        Node::start("names", 1024, "transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n");
    node.tool("console-producer --topic t", b"x\n");
    node.tool(&format!("console-consumer --topic t --group {NAME} --from-beginning --max-messages 1"), b"");
    node.tool(
        &format!(
            "producer-perf-test --topic t --num-records 1 --record-size 1 --throughput -1 --transactional-id {NAME}"
        ),
        b"",
    );
    node.tool(
        &format!("configs --alter --entity-type clients --entity-name {NAME} --add-config producer_byte_rate=9999"),
        b"",
    );
    let check = |line: &str| {
        let text = node.tool(line, b"");
        assert!(
            text.contains(r"a\u001B[2J\u000Aforged") && !text.contains("\nforged") && !text.contains('\x1b'),
            "{line}: {text}"
        );
        text
    };
    let reset = "consumer-groups --reset-offsets --all-groups --all-topics --dry-run";
    let plan = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("names/plan.csv");
    std::fs::write(&plan, check(&format!("{reset} --to-earliest --export"))).unwrap();
    assert!(check(&format!("{reset} --from-file {}", plan.display())).ends_with(" 0\n"));
    for line in [
        "groups --list",
        "consumer-groups --list",
        "consumer-groups --list --state",
        "consumer-groups --describe --all-groups",
        "consumer-groups --describe --all-groups --state",
        "configs --describe --entity-type groups",
        "configs --describe --entity-type clients",
    ] {
        check(line);
    }
    // JoinGroup v0 of a member with that client id. Its subscription is empty.
    let name = [&[0, NAME.len() as u8], NAME.as_bytes()].concat();
    let join = b"\0\x01g\0\0\x75\x30\0\0\0\x08consumer\0\0\0\x01\0\x05range\0\0\0\x0a\0\0\0\0\0\0\xff\xff\xff\xff";
    let _member = node.call(&[&[0, 11, 0, 0, 0, 0, 0, 1], &name[..], join].concat()).unwrap();
    check("consumer-groups --describe --group g --members");
    check("transactions list");
    // The group with a member cannot be deleted, and only under this name does the tool exit with 0 then.
    check("kafka-consumer-groups --delete --all-groups");
}
