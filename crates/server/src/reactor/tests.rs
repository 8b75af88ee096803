//! Two event loops serve a real node over loopback sockets. The test's thread steps both, so it decides their interleaving.

mod response_memory;

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Instant;

use broker::{ConnId, Frame, LinkId, Output};
use mio::Token;
use protocol::NodeId;
use protocol::api::ApiKey;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Uuid;
use storage::mem::MemDisk;
use storage::{Disk, MetaProperties};

use super::*;
use crate::channel::Purpose;
use crate::credential_providers::CredentialProviders;
use crate::http::Http;
use crate::metrics::Names;
use crate::secured::TlsContexts;

const SECOND: usize = 1;
const BOTH: &[usize] = &[FIRST, SECOND];
/// This limit ends only a test that has failed.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(1);

struct Fixture {
    loops: [Reactor; 2],
    address: SocketAddr,
}

impl Fixture {
    fn start(settings: &str) -> Fixture {
        let listeners = [(); 2].map(|()| mio::net::TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap());
        let [address, controller] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let text = format!(
            "process.roles=broker,controller\nnode.id=1\nlisteners=PLAINTEXT://{address},CONTROLLER://{controller}\n\
             controller.listener.names=CONTROLLER\ncontroller.quorum.voters=1@{controller}\nlog.dirs=/data\n{settings}"
        );
        let config = Arc::new(NodeConfig::from_text_and(&text, "test", &[], None).unwrap().0);
        let node = Node::start(config.clone(), Arc::new(formatted_disk()), 1, clock::now()).unwrap();
        let resources = Resources {
            listeners: listeners.into(),
            http: Http::open(&[], Box::new(drop)).unwrap(),
            names: Names::new(&config.zwirn_metrics_names, None),
            keys: TlsContexts::open(&config).unwrap(),
            providers: CredentialProviders::open(&config).unwrap(),
            signals: Default::default(),
            supervisor: Default::default(),
            started_ms: clock::mono_ms(),
            config,
        };
        let mut first = Server::new(node, resources, Placement::ByLoad).unwrap().first;
        let poll = Poll::new().unwrap();
        let (waker, mut cell) = (Arc::new(Waker::new(poll.registry(), WAKER).unwrap()), None);
        let start = |shared, _| {
            cell = Some(shared);
            Ok::<_, ()>(())
        };
        first.cx.node.add_thread(waker, start).unwrap();
        first.cx.node.unlock();
        let second = Reactor::new(Context::new(SECOND, poll, NodeLock::at(cell.unwrap(), SECOND)), Placement::ByLoad);
        let mut fixture = Fixture { loops: [first, second], address };
        // Without housekeeping, only the test moves connections.
        fixture.loops.iter_mut().for_each(|reactor| reactor.housekeeping_ms = i64::MAX);
        fixture.run_until(BOTH, |fixture| fixture.on(FIRST).cx.node.status().is_ready());
        fixture
    }

    /// Lets one loop use the node. The other one must not hold it, because a pause would wait for it.
    fn on(&mut self, thread: usize) -> &mut Reactor {
        self.loops[1 - thread].cx.node.unlock();
        self.loops[thread].cx.node.lock();
        &mut self.loops[thread]
    }

    fn run_until(&mut self, threads: &[usize], mut is_done: impl FnMut(&mut Fixture) -> bool) {
        let started = Instant::now();
        while !is_done(self) {
            assert!(started.elapsed() < PATIENCE, "the loops make no progress");
            for thread in threads {
                let reactor = self.on(*thread);
                for (id, work) in reactor.cx.node.take_writes().collect::<Vec<_>>() {
                    reactor.cx.node.on_done(id, Output::Write(work.run()));
                }
                reactor.finish_turn();
                reactor.handle_events(POLL);
            }
        }
    }

    /// Returns a client whose connection is on `thread`.
    fn connect(&mut self, thread: usize) -> (Peer, Token) {
        let mut client = Peer::new(TcpStream::connect(self.address).unwrap());
        let (address, mut token) = (client.stream.local_addr().ok(), None);
        self.run_until(&[FIRST], |fixture| {
            assert!(!client.is_closed(), "the node has refused the connection");
            let mut channels = fixture.on(FIRST).cx.channels.iter();
            token = channels.find(|(_, channel)| channel.stream.peer_addr().ok() == address).map(|(token, _)| token);
            token.is_some()
        });
        if thread != FIRST {
            self.hand_over(token.unwrap(), FIRST);
            self.on(thread).finish_turn();
        }
        (client, token.unwrap())
    }

    /// Leaves the connection in the other loop's mailbox.
    fn hand_over(&mut self, token: Token, from: usize) {
        self.on(from).finish_turn();
        assert!(self.on(from).cx.hand_over(token, 1 - from));
    }

    /// Lets a loop read a request without finishing its turn, so that the next loop to finish one gets the effects.
    fn submit(&mut self, thread: usize, client: &mut Peer, request: &[u8]) {
        client.stream.write_all(request).unwrap();
        let expected = self.on(thread).cx.metrics.bytes_in + request.len() as u64;
        self.run_until(&[], |fixture| {
            fixture.on(thread).handle_events(POLL);
            fixture.on(thread).cx.metrics.bytes_in >= expected
        });
    }

    /// Closes a client whose connection is held back, and runs the checks that find it.
    fn abandon(&mut self, thread: usize, (client, token): (Peer, Token)) {
        drop(client);
        self.run_until(&[thread], |fixture| fixture.on(thread).cx.channels.get(token).unwrap().hung_up);
        let reactor = self.on(thread);
        reactor.housekeeping();
        reactor.housekeeping();
        (reactor.housekeeping_ms, reactor.is_balance_due) = (i64::MAX, false);
    }

    /// Lets a loop carry out an effect as if the node had emitted it.
    fn emit(&mut self, thread: usize, effect: Effect) {
        self.on(thread).cx.route_effects(|_, effects| effects.push(effect));
        self.on(thread).finish_turn();
    }

    #[track_caller]
    fn expect_responses(&mut self, client: &mut Peer, ids: &[i32]) {
        self.run_until(BOTH, |_| client.is_closed() || client.correlation_ids().len() >= ids.len());
        assert_eq!(client.correlation_ids(), ids);
    }
}

fn formatted_disk() -> MemDisk {
    let (disk, dir) = (MemDisk::new(), Path::new("/data"));
    disk.create_dir_all(dir).unwrap();
    let (cluster_id, directory_id) = (Some("bGltaXRlZC1ub2RlLWxpbQ".to_owned()), Some(Uuid::from_random([1; 16])));
    MetaProperties { version: 1, cluster_id, node_id: Some(NodeId(1)), directory_id }.write(&disk, dir).unwrap();
    disk
}

/// The test's end of a connection.
struct Peer {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Peer {
    fn new(stream: TcpStream) -> Peer {
        stream.set_nonblocking(true).and_then(|()| stream.set_nodelay(true)).unwrap();
        Peer { stream, received: Vec::new() }
    }

    /// Also reads all bytes that have arrived.
    fn is_closed(&mut self) -> bool {
        !self.stream.read_to_end(&mut self.received).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    fn correlation_ids(&self) -> Vec<i32> {
        crate::frame::frames(&self.received).map(|frame| i32::from_be_bytes(*frame.first_chunk().unwrap())).collect()
    }
}

fn framed(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes(), payload].concat()
}

/// Builds a request with an empty client id.
fn request(key: i16, version: u8, id: i32, body: &[u8]) -> Vec<u8> {
    framed(&[&key.to_be_bytes()[..], &[0, version], &id.to_be_bytes(), &[0, 0], body].concat())
}

fn api_versions(id: i32) -> Vec<u8> {
    request(ApiKey::ApiVersions as i16, 2, id, &[])
}

/// The start of a list that has only partition 0 of the topic that [`create_topic`] creates.
const PARTITION: &[u8] = b"\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0";

fn produce(id: i32, acks: i16, value: &str) -> Vec<u8> {
    let mut batch = BatchBuilder::new(BatchSpec::default());
    batch.append(clock::now().wall_ms, None, Some(value.as_bytes()), &[]);
    let body = [&[0xff; 2][..], &acks.to_be_bytes(), &i32::MAX.to_be_bytes(), PARTITION, &framed(&batch.build())];
    request(ApiKey::Produce as i16, 3, id, &body.concat())
}

/// Fetches from offset 0, and waits for `min_bytes` without a time limit.
fn fetch(id: i32, min_bytes: i32) -> Vec<u8> {
    let most = i32::MAX.to_be_bytes();
    let body = [&[0xff; 4][..], &most, &min_bytes.to_be_bytes(), &most, &[0], PARTITION, &[0; 8], &most];
    request(ApiKey::Fetch as i16, 4, id, &body.concat())
}

/// Its response waits for a flush of the metadata log, whose result only the first loop receives.
fn create_topic(id: i32) -> Vec<u8> {
    let (one, empty, timeout_ms) = (1i32.to_be_bytes(), [0; 4], i32::MAX.to_be_bytes());
    let body = [&one[..], b"\0\x01t", &one, &1i16.to_be_bytes(), &empty, &empty, &timeout_ms, &[0]];
    request(ApiKey::CreateTopics as i16, 2, id, &body.concat())
}

#[test]
fn responses_keep_their_order_across_mailboxes_and_a_hand_over() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(SECOND);
    // The first response waits in the mailbox while the node produces the second.
    fixture.submit(SECOND, &mut client, &api_versions(1));
    fixture.on(FIRST).finish_turn();
    // The connection moves with two unsent responses and half a request.
    let third = api_versions(3);
    fixture.submit(SECOND, &mut client, &[&api_versions(2), &third[..7]].concat());
    fixture.hand_over(token, SECOND);
    fixture.expect_responses(&mut client, &[1, 2]);
    client.stream.write_all(&third[7..]).unwrap();
    fixture.expect_responses(&mut client, &[1, 2, 3]);
}

#[test]
fn a_response_in_the_mailbox_follows_its_connection() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(SECOND);
    fixture.submit(SECOND, &mut client, &api_versions(1));
    fixture.on(FIRST).finish_turn();
    assert!(fixture.on(SECOND).cx.hand_over(token, FIRST));
    fixture.expect_responses(&mut client, &[1]);
}

#[test]
fn a_paused_connection_resumes_when_another_loop_completes_its_request() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(SECOND);
    fixture.submit(SECOND, &mut client, &[create_topic(1), api_versions(2)].concat());
    let may_read = |fixture: &mut Fixture| fixture.on(FIRST).cx.node.may_read(ConnId(token.0 as u64));
    fixture.run_until(&[SECOND], |fixture| !may_read(fixture));
    fixture.run_until(&[FIRST], may_read);
    fixture.on(FIRST).finish_turn();
    fixture.expect_responses(&mut client, &[1, 2]);
}

#[test]
fn a_client_that_does_not_read_is_held_back_on_either_loop() {
    let mut fixture = Fixture::start("socket.send.buffer.bytes=262144");
    let (mut client, token) = fixture.connect(FIRST);
    fixture.on(FIRST).cx.channels.send(token, Frame { bytes: framed(&vec![0; 24 << 20]), ..Frame::default() });
    fixture.submit(FIRST, &mut client, &api_versions(1));
    fixture.hand_over(token, FIRST);
    let second = fixture.on(SECOND);
    second.finish_turn();
    second.handle_events(POLL);
    assert!(second.cx.channels.get(token).unwrap().reader.has_frame(), "the node has taken the request");
    fixture.expect_responses(&mut client, &[0, 1]);
}

#[test]
fn a_close_follows_earlier_responses_and_frees_the_limit_of_the_address() {
    let mut fixture = Fixture::start("max.connections.per.ip=1");
    for (owner, closer) in [(FIRST, FIRST), (FIRST, SECOND), (SECOND, FIRST), (SECOND, SECOND)] {
        let (mut client, _) = fixture.connect(owner);
        let mut excess = Peer::new(TcpStream::connect(fixture.address).unwrap());
        fixture.run_until(BOTH, |_| excess.is_closed());
        fixture.submit(owner, &mut client, &[api_versions(1), request(i16::MAX, 2, 2, &[])].concat());
        fixture.on(closer).finish_turn();
        fixture.run_until(&[owner], |_| client.is_closed());
        assert_eq!(client.correlation_ids(), [1]);
    }
    fixture.connect(FIRST);
}

#[test]
fn near_the_memory_limit_an_address_with_many_connections_gets_no_more() {
    let mut fixture = Fixture::start("");
    let mut is_served = |is_near_limit| {
        fixture.on(FIRST).cx.node.shared().is_near_memory_limit = is_near_limit;
        let (mut client, _) = fixture.connect(FIRST);
        client.stream.write_all(&fetch(1, 1)).unwrap();
        fixture.run_until(BOTH, |_| client.is_closed() || !client.correlation_ids().is_empty());
        (!client.is_closed()).then_some(client)
    };
    let open = Vec::from_iter((0..100).map_while(|_| is_served(true)));
    assert!(open.len() == 100 && is_served(true).is_none() && is_served(false).is_some());
}

#[test]
fn a_connection_that_is_held_back_closes_after_its_peer_and_loses_no_record_with_acks_0() {
    let mut fixture = Fixture::start("");
    let (mut reader, _) = fixture.connect(FIRST);
    fixture.submit(FIRST, &mut reader, &[create_topic(1), produce(2, -1, "first")].concat());
    fixture.expect_responses(&mut reader, &[1, 2]);
    let waiting = [fetch(1, i32::MAX), fetch(2, i32::MAX), produce(3, 1, "skipped")].concat();
    for (thread, rest) in [(FIRST, Vec::new()), (SECOND, produce(4, 0, "kept"))] {
        let (mut client, token) = fixture.connect(thread);
        fixture.submit(thread, &mut client, &[&waiting[..], &rest].concat());
        fixture.abandon(thread, (client, token));
        fixture.run_until(BOTH, |fixture| fixture.on(thread).cx.channels.get(token).is_none());
    }
    fixture.submit(FIRST, &mut reader, &[produce(3, -1, "last"), fetch(4, 1)].concat());
    fixture.expect_responses(&mut reader, &[1, 2, 3, 4]);
    let response = String::from_utf8_lossy(&reader.received);
    assert_eq!(["first", "skipped", "kept", "last"].map(|value| response.contains(value)), [true, false, true, true]);
}

#[test]
fn the_leave_of_a_closed_connection_waits_for_its_turn() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(SECOND);
    let leave = request(ApiKey::LeaveGroup as i16, 2, 3, b"\0\x01g\0\x01m");
    fixture.submit(SECOND, &mut client, &[&create_topic(1)[..], &api_versions(2), &leave].concat());
    // A socket that is wholly closed answers the first response with a reset, which drops the requests that still wait.
    let half_open = client.stream.try_clone().unwrap();
    half_open.shutdown(Shutdown::Write).unwrap();
    fixture.abandon(SECOND, (client, token));
    fixture.run_until(&[SECOND], |fixture| fixture.on(SECOND).cx.channels.get(token).unwrap().reader.own() == leave);
    fixture.run_until(BOTH, |fixture| fixture.on(SECOND).cx.channels.get(token).is_none());
    let handled = Vec::from_iter(fixture.on(SECOND).cx.metrics.requests.keys().copied());
    assert_eq!(handled, [(ApiKey::LeaveGroup as i16, 2)]);
}

#[test]
fn the_commit_of_a_closed_connection_is_dropped_after_one_on_another_connection() {
    let commit = |group: u8, offset: i64| {
        let body = [&[0, 1, group][..], &[0xff; 4], &[0, 0], &[0xff; 8], PARTITION, &offset.to_be_bytes(), &[0, 0]];
        request(ApiKey::OffsetCommit as i16, 2, 5, &body.concat())
    };
    for (commits_again, expected) in [(false, 100_i64), (true, 200)] {
        let mut fixture = Fixture::start("offsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\n");
        let ((mut client, token), (mut next, _)) = (fixture.connect(SECOND), fixture.connect(FIRST));
        let mut ask = |fixture: &mut Fixture, request: &[u8]| {
            fixture.submit(FIRST, &mut next, request);
            fixture.expect_responses(&mut next, &[5]);
            std::mem::take(&mut next.received)
        };
        let waiting = [create_topic(1), produce(2, -1, "first"), fetch(3, i32::MAX), fetch(4, i32::MAX)];
        fixture.submit(SECOND, &mut client, &[waiting.concat(), commit(b'g', 100)].concat());
        fixture.expect_responses(&mut client, &[1, 2]);
        ask(&mut fixture, &request(ApiKey::FindCoordinator as i16, 0, 5, b"\0\x01g"));
        fixture.run_until(BOTH, |fixture| ask(fixture, &commit(b'g', 1)).ends_with(&[0, 0]));

        let half_open = client.stream.try_clone().unwrap();
        half_open.shutdown(Shutdown::Write).unwrap();
        fixture.run_until(&[SECOND], |fixture| fixture.on(SECOND).cx.channels.get(token).unwrap().hung_up);
        if commits_again {
            ask(&mut fixture, &commit(b'g', 200));
        }
        fixture.abandon(SECOND, (client, token));
        fixture.run_until(BOTH, |fixture| fixture.on(SECOND).cx.channels.get(token).is_none());
        // Another group's commit is answered only after all earlier ones have taken effect.
        ask(&mut fixture, &commit(b'h', 1));
        let offsets = ask(&mut fixture, &request(ApiKey::OffsetFetch as i16, 1, 5, &[b"\0\x01g", PARTITION].concat()));
        assert!(offsets.ends_with(&[&expected.to_be_bytes()[..], &[0; 4]].concat()), "{expected}: {offsets:?}");
    }
}

#[test]
fn the_skipped_requests_of_a_closed_connection_count_towards_the_turn() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(SECOND);
    let waiting = [create_topic(1), produce(2, -1, "first"), fetch(3, i32::MAX), fetch(4, i32::MAX)].concat();
    fixture.submit(SECOND, &mut client, &[waiting, api_versions(5).repeat(2_000)].concat());
    fixture.expect_responses(&mut client, &[1, 2]);
    fixture.abandon(SECOND, (client, token));
    let second = fixture.on(SECOND);
    second.handle_events(POLL);
    assert!(second.cx.channels.get(token).is_some_and(|channel| channel.reader.has_frame()));
    fixture.run_until(BOTH, |fixture| fixture.on(SECOND).cx.channels.get(token).is_none());
}

#[test]
fn a_failed_login_is_reported_if_the_client_does_not_wait_for_the_refusal() {
    let mut fixture = Fixture::start(
        "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT\ninter.broker.listener.name=PLAINTEXT\n\
         sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n\
         listener.name.plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
         username=\"a\" password=\"b\" user_a=\"b\";\nconnection.failed.authentication.delay.ms=500000",
    );
    let (mut client, token) = fixture.connect(SECOND);
    fixture.submit(SECOND, &mut client, &request(ApiKey::SaslHandshake as i16, 1, 1, b"\0\x05PLAIN"));
    fixture.expect_responses(&mut client, &[1]);
    fixture.submit(SECOND, &mut client, &request(ApiKey::SaslAuthenticate as i16, 1, 2, &framed(b"\0a\0wrong")));
    fixture.abandon(SECOND, (client, token));
    fixture.run_until(&[SECOND], |fixture| fixture.on(SECOND).cx.channels.get(token).is_none());
    let complaint = fixture.on(FIRST).cx.node.shared().next_closed().unwrap().complaint;
    assert!(complaint.is_some_and(|complaint| complaint.contains("PLAIN")));
}

#[test]
fn closes_beyond_their_share_of_a_turn_reach_the_node_in_the_next_one() {
    let mut fixture = Fixture::start("");
    let (_client, token) = fixture.connect(SECOND);
    let (second, conn) = (fixture.on(SECOND), ConnId(token.0 as u64));
    second.cx.close_time = context::CLOSE_TIME;
    second.cx.close_all([token]);
    second.finish_turn();
    assert!(second.cx.node.may_read(conn) && second.timeout().is_zero());
    second.handle_events(POLL);
    assert!(!second.cx.node.may_read(conn));
}

#[test]
fn a_refusal_on_the_second_loop_is_counted() {
    let mut fixture = Fixture::start("");
    let (_client, token) = fixture.connect(SECOND);
    let close = Effect::Close { conn: ConnId(token.0 as u64), reason: broker::OVER_LIMIT.to_owned() };
    fixture.emit(SECOND, close);
    fixture.on(SECOND).housekeeping();
    fixture.on(FIRST).housekeeping();
    let metrics = &fixture.on(FIRST).cx.metrics;
    assert_eq!((metrics.refused, metrics.closed), (1, 1));
}

#[test]
fn a_link_closes_if_it_is_disconnected_on_its_way_to_the_first_loop() {
    let mut fixture = Fixture::start("");
    let (socket, link) = (TcpListener::bind("127.0.0.1:0").unwrap(), LinkId(u64::MAX));
    let port = socket.local_addr().unwrap().port();
    let connect = Effect::Connect { link, listener: "PLAINTEXT".into(), host: "127.0.0.1".into(), port };
    fixture.emit(SECOND, connect);
    fixture.run_until(BOTH, |fixture| {
        let mut channels = fixture.on(FIRST).cx.channels.iter();
        channels.any(|(_, channel)| matches!(channel.purpose, Purpose::Link { id, connected: true } if id == link))
    });
    let mut peer = Peer::new(socket.accept().unwrap().0);
    let token = fixture.on(FIRST).cx.node.shared().links[&link];
    fixture.hand_over(token, FIRST);
    fixture.emit(SECOND, Effect::Disconnect { link });
    fixture.hand_over(token, SECOND);
    fixture.run_until(BOTH, |_| peer.is_closed());
}

#[test]
fn rotation_takes_a_connection_to_every_loop() {
    let mut fixture = Fixture::start("");
    let (mut client, token) = fixture.connect(FIRST);
    fixture.loops.iter_mut().for_each(|reactor| reactor.placement = Placement::Rotating { threads: 2 });
    for (id, thread) in [(1, SECOND), (2, FIRST)] {
        fixture.run_until(BOTH, |fixture| fixture.on(thread).cx.channels.get(token).is_some());
        client.stream.write_all(&api_versions(id)).unwrap();
    }
    fixture.expect_responses(&mut client, &[1, 2]);
}

#[test]
fn a_busy_thread_above_the_configured_count_gives_up_its_connections() {
    for (settings, target) in [("", None), ("num.network.threads=1\nnum.io.threads=1\n", Some(FIRST))] {
        let mut fixture = Fixture::start(settings);
        let waker = Arc::new(Waker::new(Poll::new().unwrap().registry(), WAKER).unwrap());
        let (node, mut shared) = fixture.on(FIRST).cx.node.with_shared();
        let third = shared.add_thread(waker);
        let sample = crate::load_meter::LoadSample { running: 1.0, queued: 0.0, idle: 0.0 };
        assert_eq!(shared.plan_transfer(third, 0, &sample, node.config()).map(|transfer| transfer.to), target);
    }
}
