//! Unsent responses stay within their share of the memory, and the largest clients bear the cost.

use broker::ClientKey;

use super::*;

const SMALL_BUDGET: &str = "zwirn.memory.max.bytes=268435456";
const SHARE: usize = (128 << 20) / 3;

fn client(host: u8) -> ClientKey {
    ClientKey::of(None, [10, 0, 0, host].into())
}

impl Fixture {
    /// Gives a connection output that its socket does not take.
    fn block(&mut self, (thread, token): (usize, Token), host: u8, bytes: usize, is_stalled: bool) {
        // A new socket's first event would end the block.
        self.on(thread).handle_events(Duration::ZERO);
        let channels = &mut self.on(thread).cx.channels;
        let channel = channels.get_mut(token).unwrap();
        (channel.client, channel.write_blocked, channel.blocked_ms) = (client(host), true, clock::mono_ms());
        channel.last_written_ms = clock::mono_ms() + if is_stalled { -60_000 } else { 3_600_000 };
        channels.send(token, Frame { bytes: vec![0; bytes], ..Frame::default() });
    }

    fn is_open(&mut self, (thread, token): (usize, Token)) -> bool {
        self.on(thread).cx.channels.get(token).is_some()
    }
}

#[test]
fn a_crowd_of_responses_leaves_in_several_turns_while_memory_allows() {
    const CLIENTS: usize = 200;
    let [relaxed, urgent] = [4096_u64, 256].map(|budget_mib| {
        let settings = format!("socket.send.buffer.bytes=262144\nzwirn.memory.max.bytes={}", budget_mib << 20);
        let mut fixture = Fixture::start(&settings);
        let mut clients = Vec::from_iter((0..CLIENTS).map(|_| fixture.connect(SECOND)));
        for (_, token) in &clients {
            let frame = Frame { bytes: framed(&vec![0; 150_000]), ..Frame::default() };
            fixture.emit(SECOND, Effect::Respond { conn: ConnId(token.0 as u64), frame, asked: None });
        }
        let second = fixture.on(SECOND);
        second.handle_events(POLL);
        let writes = second.cx.channels.iter().filter(|(_, channel)| channel.work > 0).count();
        clients.iter_mut().for_each(|(client, _)| fixture.expect_responses(client, &[0]));
        writes
    });
    assert!(relaxed < CLIENTS && relaxed < urgent, "one turn has written to {relaxed} and {urgent} connections");
}

#[test]
fn random_readers_keep_the_limits_and_a_client_with_its_fair_part_loses_nothing() {
    const CLIENTS: u8 = 4;
    const BYTES_MAX: usize = 8 << 20;
    let (mut fixture, mut rng) = (Fixture::start(SMALL_BUDGET), fastrand::Rng::with_seed(1));
    let memory = fixture.on(FIRST).cx.node.memory().clone();
    let (mut readers, mut closed) = (Vec::new(), [0; 2]);
    for _ in 0..300 {
        let (thread, host, is_stalled) = (rng.usize(..2), rng.u8(..CLIENTS).min(rng.u8(..CLIENTS)), rng.u8(..4) == 0);
        let (peer, token) = fixture.connect(thread);
        let bytes = rng.usize(100_000..BYTES_MAX >> host);
        fixture.block((thread, token), host, bytes, is_stalled);
        readers.push((peer, (thread, token), host, bytes, is_stalled));
        let held = Vec::from_iter((0..CLIENTS).map(|host| memory.responses().held_by(client(host))));
        let total = memory.responses().total();
        for thread in [thread, 1 - thread] {
            let reactor = fixture.on(thread);
            reactor.cx.channels.configure(&reactor.cx.node, 2);
            reactor.finish_turn();
        }
        readers.retain(|(_, place, host, _, is_stalled)| {
            let (is_open, limit) = (fixture.is_open(*place), if *is_stalled { SHARE } else { 2 * SHARE });
            assert!(is_open || (total > limit && held[usize::from(*host)] > limit / usize::from(CLIENTS)));
            closed[usize::from(*is_stalled)] += usize::from(!is_open);
            is_open
        });
        assert_eq!(memory.responses().total(), readers.iter().map(|(.., bytes, _)| bytes).sum::<usize>());
        assert!(memory.responses().total() <= 2 * SHARE + 2 * BYTES_MAX);
        if rng.u8(..3) == 0 {
            let (_, (thread, token), ..) = readers.swap_remove(rng.usize(..readers.len()));
            fixture.on(thread).cx.close_all([token]);
        }
    }
    assert!(closed.iter().all(|count| *count > 10), "{closed:?}");
}

#[test]
fn a_response_beyond_all_limits_is_sent_while_its_client_reads() {
    let mut fixture = Fixture::start(SMALL_BUDGET);
    let clients = [FIRST, SECOND].map(|thread| fixture.connect(thread));
    let is_open = [FIRST, SECOND].map(|thread| {
        fixture.block((thread, clients[thread].1), 1, 3 * SHARE, thread == SECOND);
        fixture.on(thread).finish_turn();
        fixture.is_open((thread, clients[thread].1))
    });
    assert_eq!(is_open, [true, false]);
}

#[test]
fn loaded_records_are_sent_while_their_clients_read() {
    let mut fixture = Fixture::start(SMALL_BUDGET);
    let clients = Vec::from_iter((0..5).map(|_| fixture.connect(SECOND)));
    for (host, (_, token)) in (1..).zip(&clients) {
        fixture.block((SECOND, *token), host, 4, false);
        let splices = vec![protocol::wire::Splice { at: 0, len: SHARE as u32, id: 0 }];
        let frame = Frame { splices, regions: vec![broker::Region::Loaded(vec![0; SHARE])], ..Frame::default() };
        fixture.on(SECOND).cx.channels.send(*token, frame);
    }
    // The first client also has small responses: two that it reads, and one whose records lie in a file.
    let small = [(1 << 20, false), (1 << 20, false), (100, true)]
        .map(|(bytes, is_stalled)| (fixture.connect(SECOND), bytes, is_stalled));
    small.iter().for_each(|((_, token), bytes, is_stalled)| fixture.block((SECOND, *token), 1, *bytes, *is_stalled));
    // The first socket was full a minute ago, and has had room since then without an event.
    let first = fixture.on(SECOND).cx.channels.get_mut(clients[0].1).unwrap();
    (first.last_written_ms, first.blocked_ms) = (clock::mono_ms() - 60_000, clock::mono_ms() - 60_000);
    let second = fixture.on(SECOND);
    second.cx.channels.configure(&second.cx.node, 2);
    second.finish_turn();
    assert_eq!(second.cx.channels.iter().count(), clients.len() + small.len());
    assert!(!fixture.on(SECOND).cx.channels.get(clients[0].1).unwrap().write_blocked);
}

#[test]
fn a_client_that_does_not_read_shrinks_only_its_own_fetches() {
    let mut fixture = Fixture::start(SMALL_BUDGET);
    let (mut client, consumer) = fixture.connect(FIRST);
    let value = "x".repeat(50_000);
    fixture.submit(FIRST, &mut client, &create_topic(1));
    for id in 2..6 {
        fixture.expect_responses(&mut client, &Vec::from_iter(1..id));
        fixture.submit(FIRST, &mut client, &produce(id, -1, &value));
    }
    fixture.expect_responses(&mut client, &[1, 2, 3, 4, 5]);
    let (_idle, token) = fixture.connect(SECOND);
    let own = fixture.on(FIRST).cx.channels.get(consumer).unwrap().client;
    let batches = [own, ClientKey::default()].map(|reader| {
        let second = &mut fixture.on(SECOND).cx.channels;
        second.get_mut(token).unwrap().client = reader;
        second.send(token, Frame { bytes: framed(&vec![0; 21 << 20]), ..Frame::default() });
        second.send(token, Frame { bytes: framed(&vec![0; 1 << 20]), ..Frame::default() });
        client.received.clear();
        fixture.submit(FIRST, &mut client, &fetch(6, 1));
        fixture.run_until(&[FIRST], |_| client.is_closed() || !client.correlation_ids().is_empty());
        client.received.len() / value.len()
    });
    assert_eq!(batches, [1, 4]);
}
