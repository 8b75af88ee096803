//! `zwirn consume` and the page's record routes against a real node and a schema registry on loopback.

#[allow(dead_code)]
mod one_node;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use one_node::Node;

const AVRO: &str = r#"{"schema":"{\"type\":\"record\",\"name\":\"R\",\"fields\":[{\"name\":\"city\",\"type\":\"City\"}]}",
    "references":[{"subject":"city","version":1}]}"#;
const CITY: &str = r#"{"schema":"{\"type\":\"enum\",\"name\":\"City\",\"symbols\":[\"Ulm\",\"Bonn\"]}"}"#;

/// Returns the URL of a registry whose schema 2 is too large, and whose subject `city` is soft-deleted.
fn registry() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let head: Vec<String> =
                BufReader::new(&socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let (status, body) = match head[0].split(' ').nth(1).unwrap() {
                "/schemas/ids/1" | "/schemas/guids/30313233-3435-3637-3839-616263646566" => (200, AVRO.to_owned()),
                "/schemas/ids/2" => (200, " ".repeat(2 << 20)),
                "/subjects/city/versions/1?deleted=true" => (200, CITY.to_owned()),
                _ => (404, String::new()),
            };
            let _ = write!(socket, "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    url
}

#[test]
fn consume_starts_at_the_beginning_an_offset_a_time_or_the_last_records() {
    let node = Node::start("consume", 1024, "num.partitions=3\n");
    // The keys select different partitions, and each process writes later timestamps.
    for line in ["a\t1\n", "d\t2\n", "a\t3\n", "c\t4\n", "a\t5\x1b[2J\n"] {
        node.tool("console-producer --topic t --reader-property parse.key=true", line.as_bytes());
    }
    let consume = |options: &str| node.tool(&format!("consume t {options}"), b"");
    assert_eq!(consume("-e").lines().count(), 5);
    assert_eq!(consume("--last 3 -e --keys"), "a\t3\nc\t4\na\t5\x1b[2J\n");
    assert_eq!(consume("--last 9 -n 2"), "1\n2\n");
    assert_eq!(consume("--since 1h -e").lines().count(), 5);
    assert_eq!([consume("--since 2999-01-01 -e"), consume("--from-end -e"), consume("-n 0")], [""; 3]);
    let last = consume("--last 1 -e --verbose");
    let partition = last.split('\t').nth(1).unwrap();
    let json = consume(&format!("-p {partition} -o {} -n 1 --json --key-format hex", last.split('\t').nth(2).unwrap()));
    assert!(json.contains(r#""key":"61","key_format":"hex","value":"5\u001"#) && !json.contains('\x1b'), "{json}");
    assert!(last.ends_with("\ta\t5\\u001B[2J\n"), "{last}");
    assert_eq!(node.tool("consumer-groups --list", b""), "");
}

#[test]
fn schemas_are_found_by_prefix_and_header_beside_long_keys_and_a_broken_schema() {
    let url = registry();
    let node = Node::start("record-schemas", 1024, &format!("zwirn.console.schema.registry.url={url}\n"));
    let produce = "console-producer --topic t --reader-property parse.key=true --reader-property parse.headers=true";
    // Each key is a long that resembles another schema id.
    let line =
        |at: u8, header: &str, value: &str| format!("{header}\t\0\0\x01{}\x01abc\t{value}\n", char::from(32 + at));
    let mut lines = line(0, "a:b", "\0\0\0\0\x02\0");
    lines.extend((1..90).map(|at| line(at, "a:b", "text")));
    lines += &line(90, "a:b", "\0\0\0\0\x01\x02");
    lines += &line(91, "__value_schema_id:\x010123456789abcdef", "\x02");
    lines += &line(92, "apicurio.value.contentId:\0\0\0\0\0\0\0\x01", "\x02");
    node.tool(produce, lines.as_bytes());
    let (mut body, mut cursor) = (String::new(), Some(String::new()));
    while let Some(position) = cursor {
        let slice = node.get(&format!("/api/v1/topics/t/search?field=city!%3DUlm&order=oldest&cursor={position}")).1;
        cursor = slice.split(r#""cursor":""#).nth(1).and_then(|rest| rest.split('"').next()).map(str::to_owned);
        body += &slice;
    }
    assert_eq!([body.matches("Bonn").count(), body.matches(r#""undecoded":{"count":1,"#).count()], [3, 1], "{body}");
    let printed = node.tool(&format!("consume t -e --keys --schema-registry {url}"), b"");
    assert_eq!(printed.matches("\t{\"city\":\"Bonn\"}\n").count(), 3, "{printed}");
    assert!(
        printed.starts_with("1236973740643\t000000000200\n") && printed.contains("offset 0 is not decoded"),
        "{printed}"
    );
}
