//! Clients' reads from remote storage share the readers and the fetch quota.

use super::tiered::{SETTINGS, TIERED, tiered, tiered_with};
use super::*;

/// Fetches from a tiered topic, and from a local one that has records.
fn has_remote_records(cluster: &mut Cluster, (topic, offset): (Uuid, i64), local: Uuid) -> bool {
    let mut both = fetch_request(topic, offset);
    both.topics.extend(fetch_request(local, 0).topics);
    let bytes = cluster.ask(cluster.leader(topic), ApiKey::Fetch, 17, &both);
    let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
    response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty())
}

/// Charges the memory for responses to the client at 127.0.0.`host`. The cluster's own clients are at host 1.
pub(super) fn unread_responses(cluster: &mut Cluster, node: i32, host: u8, mib: usize) -> broker::Charge {
    let client = broker::ClientKey::of(Some(&security::Principal::anonymous()), [127, 0, 0, host].into());
    let mut unread = broker::Charge::default();
    unread.set(cluster.node(node).expect("runs").memory(), client, mib << 20);
    unread
}

#[test]
fn an_unreadable_partition_does_not_use_up_a_fetch_every_time() {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, SETTINGS);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 2, 3, &TIERED);
    (0..12).for_each(|number| _ = cluster.produce_somewhere(PartitionKey::new(topic, number % 2), "1"));
    cluster.run(5_000);
    cluster.store.remove(&cluster.remote_log(0));
    let mut request = fetch_request(topic, 0);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    let second = fetch_request::FetchPartition { partition: 1, ..request.topics[0].partitions[0].clone() };
    request.topics[0].partitions.push(second);
    assert!((0..12).any(|_| {
        let bytes = cluster.ask(1, ApiKey::Fetch, 17, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        response.responses[0].partitions[1].records.as_ref().is_some_and(|records| !records.is_empty())
    }));
}

#[test]
fn records_that_arrive_after_their_fetch_go_to_the_next_one() {
    let (mut cluster, topic) = tiered(3, &[]);
    let (leader, local) = (cluster.leader(topic), cluster.create_topic_on(&[cluster.leader(topic)], "local"));
    cluster.produce_somewhere(PartitionKey::new(local, 0), "here");
    cluster.is_store_hung = true;
    let reads = cluster.tiering(leader).traffic.fetches.requests;
    assert!((0..3).all(|_| !has_remote_records(&mut cluster, (topic, 0), local)));
    cluster.release_disks();
    cluster.run(100);
    assert_eq!(cluster.tiering(leader).traffic.fetches.requests, reads + 1, "the three fetches share one read");
    cluster.is_store_hung = true;
    assert!(has_remote_records(&mut cluster, (topic, 0), local));
}

#[test]
fn the_fetch_quota_allows_no_burst_after_an_idle_time() {
    let (mut cluster, topic) = tiered_with("remote.log.manager.fetch.max.bytes.per.second=1000", 3, &[]);
    let read = |cluster: &mut Cluster| {
        let bytes = cluster.ask(cluster.leader(topic), ApiKey::Fetch, 17, &fetch_request(topic, 0));
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
        response.responses[0].partitions[0].records.as_ref().map_or(0, |records| records.bytes().len() as i64)
    };
    let bytes = read(&mut cluster);
    cluster.run(8_000);
    let begun_ms = cluster.now.mono_ms;
    assert!(bytes > 0 && (0..11).all(|_| read(&mut cluster) == bytes));
    let rate = 10 * bytes * 1_000 / (cluster.now.mono_ms - begun_ms);
    assert!((1_000..1_300).contains(&rate), "{rate} bytes in each simulated second");
}

#[test]
fn the_fetch_quota_starves_neither_a_search_nor_a_fetch_that_does_not_wait() {
    let (mut cluster, topic) = tiered_with("remote.log.manager.fetch.max.bytes.per.second=50", 3, &[]);
    let local = cluster.create_topic_on(&[cluster.leader(topic)], "local");
    cluster.produce_somewhere(PartitionKey::new(local, 0), "here");
    assert!(
        has_remote_records(&mut cluster, (topic, 0), local) && !has_remote_records(&mut cluster, (topic, 4), local)
    );
    assert_eq!(cluster.offset(topic, 0), Ok(0));
    cluster.run(8_000);
    cluster.is_store_hung = true;
    assert!(has_remote_records(&mut cluster, (topic, 4), local), "the read has run after its fetch");
}

#[test]
fn a_search_among_local_records_waits_for_no_reader() {
    let (mut cluster, topic) = tiered_with("remote.log.reader.threads=1", 3, &[]);
    let time = cluster.now.wall_ms;
    cluster.write_numbers(topic, 14..15);
    cluster.is_store_hung = true;
    assert_eq!([0, time].map(|time| cluster.offset(topic, time)), [Err(ErrorCode::RequestTimedOut), Ok(14)]);
}

/// One fetch has six partitions and is sent again at once. Its reads fill the queue, and take more than a fetch's 10 s.
#[test]
fn a_fetch_of_one_partition_gets_its_turn_beside_a_wide_one() {
    let settings = "remote.log.manager.fetch.max.bytes.per.second=60\nremote.log.reader.max.pending.tasks=4";
    let (mut cluster, topic) = tiered_with(settings, 3, &[]);
    let leader = cluster.leader(topic);
    let mut wide = FetchRequest { max_bytes: 16 << 20, topics: Vec::new(), ..fetch_request(topic, 0) };
    for name in ["a", "b", "c", "d", "e", "f"] {
        let other = cluster.create_topic_on(&[leader], name);
        for (key, value) in TIERED {
            cluster.alter_config(leader, (TOPIC, name), key, Some(value));
        }
        cluster.write_numbers(other, 0..6);
        wide.topics.extend(fetch_request(other, 0).topics);
    }
    cluster.run(3_000);
    let (conns, requests) = ([(); 2].map(|()| cluster.connect(leader, 0)), [wide, fetch_request(topic, 0)]);
    let send = |cluster: &mut Cluster, at: usize| {
        let frame = encode_request(ApiKey::Fetch, 17, 0, None, &requests[at]).expect("encodes");
        cluster.send_frame(leader, conns[at], frame[4..].to_vec());
    };
    (0..2).for_each(|at| send(&mut cluster, at));
    for _ in 0..600 {
        cluster.run(100);
        for (at, conn) in conns.iter().enumerate() {
            let Some(bytes) = cluster.answers.get_mut(conn).and_then(|answers| answers.pop_front()) else { continue };
            let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
            if at == 1 && response.responses[0].partitions[0].records.as_ref().is_some_and(|of| !of.is_empty()) {
                return;
            }
            send(&mut cluster, at);
        }
    }
    panic!("the small fetch has got no records");
}

#[test]
fn a_failed_read_is_not_repeated_for_each_fetch() {
    let (mut cluster, topic) = tiered(3, &[]);
    let (leader, local) = (cluster.leader(topic), cluster.create_topic_on(&[cluster.leader(topic)], "local"));
    cluster.produce_somewhere(PartitionKey::new(local, 0), "here");
    cluster.store.remove(&cluster.remote_log(0));
    let begun_ms = cluster.now.mono_ms;
    assert!((0..40).all(|_| !has_remote_records(&mut cluster, (topic, 0), local)));
    let pauses = (cluster.now.mono_ms - begun_ms) as u64 / 500;
    assert!(cluster.tiering(leader).traffic.fetches.errors <= pauses + 1 && pauses < 10, "{pauses}");
}

/// The disks of this cluster return their records in memory, as a file system does that cannot report what it has cached.
#[test]
fn records_are_not_loaded_for_a_client_that_has_used_up_the_memory_for_responses() {
    let (mut cluster, remote) = tiered_with("zwirn.memory.max.bytes=268435456", 3, &[]);
    let leader = cluster.leader(remote);
    let local = cluster.create_topic_on(&[leader], "local");
    cluster.produce_somewhere(PartitionKey::new(local, 0), &"x".repeat(50_000));
    cluster.run(30_000);
    let memory = cluster.node(leader).expect("runs").memory().clone();
    for topic in [remote, local] {
        let waits = [2, 1].map(|host| {
            let (unread, conn) = (unread_responses(&mut cluster, leader, host, 50), cluster.connect(leader, 0));
            let frame = encode_request(ApiKey::Fetch, 17, 0, None, &fetch_request(topic, 0)).expect("encodes");
            cluster.send_frame(leader, conn, frame[4..].to_vec());
            cluster.run(2_000);
            let has_waited = cluster.answers.get(&conn).is_none_or(|answers| answers.is_empty());
            drop(unread);
            cluster.run(50);
            let bytes = cluster.answers.get_mut(&conn).and_then(|answers| answers.pop_front()).expect("a response");
            let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 17).expect("decodes");
            assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty()));
            has_waited
        });
        assert_eq!((waits, memory.responses().total()), ([false, true], 0));
    }
}

/// The directory's first read does not wait for memory, and the remote one does.
#[test]
fn a_fetch_that_holds_records_is_answered_when_its_other_reads_lack_memory() {
    let (mut cluster, remote) = tiered_with("zwirn.memory.max.bytes=268435456\nremote.fetch.max.wait.ms=20000", 3, &[]);
    let leader = cluster.leader(remote);
    let local = cluster.create_topic_on(&[leader], "local");
    cluster.produce_somewhere(PartitionKey::new(local, 0), &"x".repeat(50_000));
    cluster.run(30_000);
    let _unread = unread_responses(&mut cluster, leader, 1, 50);
    let mut both = fetch_request(local, 0);
    both.topics.extend(fetch_request(remote, 0).topics);
    let begun_ms = cluster.now.mono_ms;
    assert!(cluster.ask(leader, ApiKey::Fetch, 17, &both).len() > 50_000 && cluster.now.mono_ms - begun_ms < 500);
}

#[test]
fn a_share_consumer_acquires_no_remote_records_while_its_client_has_used_up_the_memory() {
    let settings = format!("{SETTINGS}zwirn.memory.max.bytes=268435456\n");
    let configs = [TIERED[0], ("internal.segment.bytes", "60000"), TIERED[2]];
    let (mut cluster, topic) = share_fetch::queue_with(3, &settings, 1, &configs);
    (0..3).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &"x".repeat(50_000)));
    cluster.await_local_start(topic, 2);
    let (leader, mut consumer) = (cluster.leader(topic), cluster.share_consumer("a", topic));
    let unread = unread_responses(&mut cluster, leader, 1, 50);
    assert!((0..3).all(|_| cluster.share_fetch(&mut consumer, 10, &[]).batches.is_empty()));
    drop(unread);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).batches, [0]);
    // The next read takes its turn among 24 other clients, and its records then wait for none of them.
    let crowd = |cluster: &mut Cluster| Vec::from_iter((2..26).map(|host| unread_responses(cluster, leader, host, 2)));
    let unread = crowd(&mut cluster);
    assert!(cluster.share_fetch(&mut consumer, 1, &[]).batches.is_empty());
    drop(unread);
    cluster.run(50);
    let _unread = crowd(&mut cluster);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).batches, [1]);
}

#[test]
fn a_second_copy_of_a_remote_batch_for_a_share_group_waits_for_memory() {
    let settings = format!("{SETTINGS}zwirn.memory.max.bytes=268435456\n");
    let configs = [TIERED[0], ("internal.segment.bytes", "60000"), TIERED[2]];
    let (mut cluster, topic) = share_fetch::queue_with(3, &settings, 1, &configs);
    (0..2).for_each(|_| _ = cluster.produce_somewhere(PartitionKey::new(topic, 0), &"x".repeat(50_000)));
    cluster.await_local_start(topic, 1);
    let (leader, mut consumer) = (cluster.leader(topic), cluster.share_consumer("a", topic));
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).batches, [0]);
    let unread = Vec::from_iter((2..26).map(|host| unread_responses(&mut cluster, leader, host, 2)));
    assert!(cluster.share_fetch(&mut consumer, 1, &[(0, 0, share_fetch::RELEASE)]).batches.is_empty());
    drop(unread);
    assert_eq!(cluster.share_fetch(&mut consumer, 1, &[]).batches, [0]);
}

/// The topic's limit no longer allows the stored batches.
#[test]
fn a_large_remote_batch_waits_while_a_few_clients_hold_huge_responses() {
    let settings = format!("{SETTINGS}zwirn.memory.max.bytes=268435456\n");
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, &settings);
    cluster.run_until_ready();
    let configs = [TIERED[0], ("internal.segment.bytes", "3000000"), TIERED[2], ("max.message.bytes", "3000000")];
    let topic = cluster.create_topic_with(1, "t", 1, 1, &configs);
    for bytes in [200_000, 2_900_000, 2_900_000] {
        cluster.produce_somewhere(PartitionKey::new(topic, 0), &"x".repeat(bytes));
    }
    cluster.await_local_start(topic, 2);
    cluster.set("max.message.bytes", "1000");
    let leader = cluster.leader(topic);
    let memory = cluster.node(leader).expect("runs").memory().clone();
    let unread = [2, 3, 4].map(|host| unread_responses(&mut cluster, leader, host, 50));
    assert!(cluster.ask(leader, ApiKey::Fetch, 17, &fetch_request(topic, 0)).len() > 200_000);
    let (conn, frame) =
        (cluster.connect(leader, 0), encode_request(ApiKey::Fetch, 17, 0, None, &fetch_request(topic, 1)));
    cluster.send_frame(leader, conn, frame.expect("encodes")[4..].to_vec());
    cluster.run(2_000);
    assert!(cluster.answers.get(&conn).is_none_or(|answers| answers.is_empty()));
    drop(unread);
    cluster.run(50);
    assert!(cluster.answers[&conn][0].len() > 2_900_000 && memory.responses().total() == 0);
}
