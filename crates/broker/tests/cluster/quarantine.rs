//! The quarantine's ledger: who may use it, and what deletes its entries.

use alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use chronicle::quarantine::{EntryInfo, PAGE_BYTES, Request, Response, TAG};
use protocol::wire::UnknownTags;
use security::acl::{Operation, Permission, ResourceType, WILDCARD};
use storage::quarantine::{Entry, Reason};
use storage::scan::Summary;

use super::*;

/// The upkeep runs at least once in this time.
const UPKEEP_MS: i64 = 6_000;
const START_MS: i64 = 1_700_000_000_000;

/// An entry of 1,000 bytes at one offset, by which the tests tell entries apart. A higher offset is a younger entry.
fn entry(topic: &str, topic_id: Uuid, reason: Reason, offset: i64) -> Entry {
    let summary = Summary {
        first_offset: Offset(offset),
        last_offset: Offset(offset),
        first_epoch: LeaderEpoch(0),
        last_epoch: LeaderEpoch(0),
        max_timestamp: -1,
    };
    let (log_dir, topic, time_ms) = ("/data".into(), topic.to_owned(), START_MS - 20_000 + offset);
    Entry { log_dir, topic, partition: 0, topic_id, reason, summary, time_ms, bytes: 1_000 }
}

fn start(size: i32, settings: &str) -> (Cluster, Uuid) {
    let mut cluster = Cluster::configured(size, &["/data"], &|_| {}, settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, size as i16);
    cluster.run(500);
    (cluster, topic)
}

/// Restarts broker 1 with these entries.
fn plant(cluster: &mut Cluster, entries: &[Entry]) {
    cluster.kill(1);
    entries.iter().for_each(|entry| cluster.members[&1].disk.put(entry.path(), &vec![7; entry.bytes as usize]));
    cluster.run(12_000);
    cluster.start(1);
    cluster.run_until_ready();
}

fn after_upkeep(cluster: &mut Cluster) -> Vec<i64> {
    cluster.run(UPKEEP_MS);
    let entries = storage::quarantine::list(&cluster.members[&1].disk, Path::new("/data")).expect("a directory");
    entries.iter().map(|entry| entry.summary.first_offset.0).collect()
}

fn ask_raw(cluster: &mut Cluster, request: &[u8]) -> Response {
    let request = DescribeClusterRequest { unknown_tags: UnknownTags::one(TAG, request), ..Default::default() };
    let bytes = cluster.ask(1, ApiKey::DescribeCluster, 1, &request);
    let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
    Response::decode(response.unknown_tags.iter().next().expect("a tagged field").1).expect("decodes")
}

fn ask(cluster: &mut Cluster, request: &Request) -> Result<Response, ErrorCode> {
    match ask_raw(cluster, &request.encode()) {
        Response::Error(code, _) => Err(code),
        response => Ok(response),
    }
}

fn list(cluster: &mut Cluster) -> Vec<EntryInfo> {
    let mut entries: Vec<EntryInfo> = Vec::new();
    loop {
        let from_id = entries.last().map_or(0, |entry| entry.id + 1);
        match ask(cluster, &Request::List { topic: None, from_id }) {
            Ok(Response::Entries { entries: page, .. }) if page.is_empty() => return entries,
            Ok(Response::Entries { entries: page, .. }) => entries.extend(page),
            other => panic!("{other:?}"),
        }
    }
}

fn delete_topic(cluster: &mut Cluster) {
    let topics = vec![DeleteTopicState { name: Some("t".into()), ..Default::default() }];
    cluster.ask(1, ApiKey::DeleteTopics, 6, &DeleteTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() });
}

/// Returns the sentences of `zwirn why t` about the quarantine.
fn why(cluster: &mut Cluster) -> Vec<String> {
    let events = chronicle::merge(vec![cluster.node(1).expect("it runs").recording()]);
    let about = chronicle::Subject::Topic { topic: "t".to_owned(), partition: None, replicas: vec![1] };
    let sentences = chronicle::explain(&events, &about).into_iter().map(|sentence| sentence.text);
    sentences.filter(|text| text.contains("quarantine")).collect()
}

/// Writes offsets 1 to 8 with `acks=1` while the follower cannot fetch, and then makes the moves. They name the first leader
/// as 0, the follower as 1 and the third broker as 2. Returns the offsets in all quarantines, and the last leader's log end.
fn reassign_beside_stalled_follower(moves: &[&[usize]]) -> (Vec<(i64, i64)>, i64) {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 2, &[("min.insync.replicas", "2")]);
    cluster.run(500);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    let ids = [leader, follower, 6 - leader - follower];
    assert_eq!(cluster.produce(leader, topic, "committed"), (ErrorCode::None, 0));
    [ids[0], ids[2]].into_iter().for_each(|other| cluster.set_route(follower, other, testing::Route::Broken));
    (0..8).for_each(|_| cluster.produce_unreplicated(leader, topic, &"x".repeat(500_000)));
    for places in moves {
        let replicas: Vec<i32> = places.iter().map(|place| ids[*place]).collect();
        cluster.reassign(leader, replicas.clone());
        cluster.run_until("the move ends", |cluster| cluster.partition(topic, 0).replicas == replicas);
        cluster.run(200);
    }
    let names = format!("{:?}", cluster.members[&leader].disk.read_dir(Path::new("/data")));
    assert!(names.contains("-delete") && !names.contains("-stray"), "{names}");
    let entries = ids.map(|id| storage::quarantine::list(&cluster.members[&id].disk, Path::new("/data")));
    let entries = entries.into_iter().flat_map(|list| list.expect("a directory"));
    let offsets = entries.map(|entry| (entry.summary.first_offset.0, entry.summary.last_offset.0)).collect();
    let last_leader = cluster.leader(topic);
    let to = PartitionKey::new(topic, 0);
    (offsets, cluster.produce_any(last_leader, to, (None, Some("next")), 1).1)
}

#[test]
fn a_new_replica_copies_the_records_that_a_stalled_follower_lacks() {
    assert_eq!(reassign_beside_stalled_follower(&[&[2, 1]]), (vec![], 9));
}

#[test]
fn a_removed_leader_keeps_the_acknowledged_records_that_only_it_has() {
    assert_eq!(reassign_beside_stalled_follower(&[&[1]]), (vec![(1, 8)], 1));
    assert_eq!(reassign_beside_stalled_follower(&[&[2, 1], &[1]]), (vec![(1, 8)], 1));
}

#[test]
fn a_frozen_leader_that_is_removed_after_an_unclean_election_keeps_its_records() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let settings = [("min.insync.replicas", "1"), ("unclean.leader.election.enable", "true")];
    let topic = cluster.create_topic_with(1, "t", 1, 2, &settings);
    cluster.run(500);
    let [leader, follower] = cluster.partition(topic, 0).replicas[..] else { panic!("two replicas") };
    cluster.kill(follower);
    cluster.run_until("the ISR shrinks", |cluster| cluster.partition(topic, 0).isr == [leader]);
    assert_eq!(cluster.produce(leader, topic, "only here"), (ErrorCode::None, 0));
    cluster.paused.insert(leader);
    cluster.start(follower);
    cluster.run(60_000);
    assert_eq!(cluster.produce(follower, topic, "later"), (ErrorCode::None, 0));
    cluster.reassign(follower, vec![follower]);
    cluster.resume(leader);
    cluster.run(5_000);
    assert_eq!(cluster.leftovers(leader), (vec![], vec![(Reason::Moved, 0, 0)]));
}

#[test]
fn a_replica_that_truncates_during_an_unclean_election_keeps_its_records() {
    let mut cluster = Cluster::new(5);
    cluster.run_until_ready();
    let settings = [("min.insync.replicas", "1"), ("unclean.leader.election.enable", "true")];
    let topic = cluster.create_topic_with(1, "t", 1, 3, &settings);
    cluster.run(500);
    let [first, second, stale] = cluster.partition(topic, 0).replicas[..] else { panic!("three replicas") };
    cluster.kill(stale);
    cluster.run_until("the ISR shrinks", |cluster| cluster.partition(topic, 0).isr.len() == 2);
    assert_eq!(cluster.produce(first, topic, "not on the stale replica"), (ErrorCode::None, 0));
    // The first leader is deposed with a record that the second one lacks, and its truncation hangs.
    cluster.set_route(second, first, testing::Route::Broken);
    cluster.produce_unreplicated(first, topic, "abandoned");
    cluster.hang_disk(first, "/data/t-0");
    cluster.reassign(first, vec![second, stale, first]);
    cluster.ask(first, ApiKey::ElectLeaders, 2, &ElectLeadersRequest { topic_partitions: None, ..Default::default() });
    cluster.set_route(second, first, testing::Route::Open);
    cluster.run(60_000);
    assert_eq!(cluster.partition(topic, 0).isr, [second]);
    cluster.set_route(stale, second, testing::Route::Broken);
    cluster.start(stale);
    cluster.run(2_000);
    cluster.kill(second);
    cluster.run(60_000);
    assert_eq!(cluster.produce(stale, topic, "later"), (ErrorCode::None, 0));
    cluster.reassign(stale, vec![stale]);
    cluster.run(500);
    cluster.release_disks();
    cluster.run(5_000);
    let entries = vec![(Reason::Diverged, 1, 1), (Reason::Moved, 0, 0)];
    assert_eq!(cluster.leftovers(first), (vec![], entries));
}

#[test]
fn each_request_needs_its_own_acl() {
    let settings = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                    super.users=User:node;User:c\nallow.everyone.if.no.acl.found=true\n";
    let mut cluster = logins::secured_and(1, settings);
    cluster.run_until_ready();
    cluster.log_in(1, "PLAIN", "bob", "b-secret");
    // The file's name cannot hold this name, and the ACLs must apply to all of it.
    let name = "t".repeat(240);
    let topic = cluster.create_topic(1, &name, 1, 1);
    plant(&mut cluster, &[entry(&name, topic, Reason::Damaged, 0)]);
    cluster.log_in(1, "PLAIN", "bob", "b-secret");
    let id = list(&mut cluster)[0].id;
    let listing = Request::List { topic: Some(name.clone()), from_id: 0 };
    let requests = [listing, Request::Read { id, position: 0, len: 1 }, Request::Purge { id }];
    let grants =
        [("eve", Operation::All), ("bob", Operation::Describe), ("bob", Operation::Read), ("bob", Operation::Delete)];
    for (allowed, (user, operation)) in grants.into_iter().enumerate() {
        let creation = create_acls_request::AclCreation {
            resource_type: ResourceType::Topic as i8,
            resource_name: name.clone().into(),
            principal: format!("User:{user}").into(),
            host: WILDCARD.into(),
            operation: operation as i8,
            permission_type: Permission::Allow as i8,
            ..Default::default()
        };
        cluster.ask(1, ApiKey::CreateAcls, 3, &CreateAclsRequest { creations: vec![creation], ..Default::default() });
        assert_eq!(list(&mut cluster).len(), allowed.min(1));
        for (i, request) in requests.iter().enumerate() {
            let denial = (i >= allowed).then_some(ErrorCode::TopicAuthorizationFailed);
            assert_eq!(ask(&mut cluster, request).err(), denial, "{request:?} after {operation:?} for {user}");
        }
    }
    assert_eq!(after_upkeep(&mut cluster), [0; 0]);
}

#[test]
fn reads_are_bounded_and_their_failures_stay_local() {
    let (mut cluster, topic) = start(1, "");
    let large = Entry { bytes: u64::from(PAGE_BYTES) + 5, ..entry("t", topic, Reason::Damaged, 0) };
    plant(&mut cluster, std::slice::from_ref(&large));
    let id = list(&mut cluster)[0].id;
    let read = |id, position| Request::Read { id, position, len: u32::MAX };
    for (position, len) in [(0, PAGE_BYTES as usize), (PAGE_BYTES.into(), 5), (u64::MAX, 0)] {
        assert!(ask(&mut cluster, &read(id, position)) == Ok(Response::Bytes(vec![7; len])), "at {position}");
    }
    assert_eq!(ask(&mut cluster, &read(id - 1, 0)), Err(ErrorCode::ResourceNotFound));
    assert!(matches!(ask_raw(&mut cluster, &[1, 2]), Response::Error(ErrorCode::InvalidRequest, _)));
    cluster.members[&1].disk.plant(large.path(), Op::Read, std::io::ErrorKind::Other);
    assert_eq!(ask(&mut cluster, &read(id, 0)), Err(ErrorCode::KafkaStorageError));
    assert_eq!(cluster.produce(1, topic, "a").0, ErrorCode::None);
}

#[test]
fn entries_go_with_their_topic_and_not_with_its_predecessor() {
    let (mut cluster, old) = start(1, "");
    delete_topic(&mut cluster);
    let new = cluster.create_topic(1, "t", 1, 1);
    let owners =
        [("t", old), ("t", new), ("t", Uuid::ZERO), ("unknown", Uuid::ZERO), ("__cluster_metadata", Uuid::ONE)];
    let entries: Vec<Entry> =
        owners.iter().zip(0..).map(|((name, id), i)| entry(name, *id, Reason::Damaged, i)).collect();
    plant(&mut cluster, &entries);
    assert_eq!(after_upkeep(&mut cluster), [1, 2, 3, 4]);
    delete_topic(&mut cluster);
    assert_eq!(list(&mut cluster).iter().map(|entry| &entry.topic).collect::<Vec<_>>(), ["unknown"]);
    assert_eq!(after_upkeep(&mut cluster), [3, 4]);
}

/// Controllers that have lost their metadata do not know a topic that nobody has deleted.
#[test]
fn entries_of_an_unknown_topic_stay_as_long_as_its_stray_log() {
    let mut cluster = Cluster::with_dirs(1, &["/data", "/more"]);
    cluster.run_until_ready();
    let (with_log, without_log) = (Uuid([7; 16]), Uuid([8; 16]));
    cluster.kill(1);
    let metadata = format!("version: 0\ntopic_id: {with_log}");
    cluster.members[&1].disk.put("/more/lost-0/partition.metadata", metadata.as_bytes());
    cluster.start(1);
    let entries =
        [entry("lost", with_log, Reason::LostByLeader, 1), entry("gone", without_log, Reason::LostByLeader, 2)];
    for entries in [&entries[..], &[]] {
        plant(&mut cluster, entries);
        assert_eq!(after_upkeep(&mut cluster), [1]);
    }
}

#[test]
fn retention_applies_where_the_policy_deletes() {
    let (mut cluster, _) = start(1, "");
    let short = cluster.create_topic_with(1, "short", 1, 1, &[("retention.ms", "80000")]);
    let compact =
        cluster.create_topic_with(1, "compact", 1, 1, &[("retention.ms", "1"), ("cleanup.policy", "compact")]);
    let forever = cluster.create_topic_with(1, "forever", 1, 1, &[("retention.ms", "-1")]);
    let owners = [("short", short, 0), ("short", short, 1), ("compact", compact, 2), ("forever", forever, 3)];
    let mut entries = owners.map(|(name, id, offset)| entry(name, id, Reason::LostByLeader, offset));
    entries[0].summary.max_timestamp = START_MS - 80_000;
    plant(&mut cluster, &entries);
    assert_eq!(after_upkeep(&mut cluster), [1, 2, 3]);
    cluster.run(60_000);
    assert_eq!(after_upkeep(&mut cluster), [2, 3]);
}

#[test]
fn delete_records_removes_entries_that_lie_wholly_below() {
    let (mut cluster, topic) = start(1, "");
    let mut entries = [-1, 0, 1, 2].map(|offset| entry("t", topic, Reason::LostByLeader, offset));
    entries[1].summary.last_offset = Offset(2);
    plant(&mut cluster, &entries);
    (0..3).for_each(|offset| assert_eq!(cluster.produce(1, topic, "a"), (ErrorCode::None, offset)));
    assert_eq!(cluster.delete_records(1, "t", 2), (ErrorCode::None, 2));
    assert_eq!(after_upkeep(&mut cluster), [-1, 0, 2]);
}

fn two_serious_then_two_routine(topic: Uuid) -> [Entry; 4] {
    let reasons = [(Reason::Damaged, 0), (Reason::LostByLeader, 1), (Reason::Diverged, 2), (Reason::TornWrite, 3)];
    reasons.map(|(reason, offset)| entry("t", topic, reason, offset))
}

#[test]
fn the_size_limit_evicts_routine_entries_first_and_silently() {
    let (mut cluster, topic) = start(1, "zwirn.quarantine.max.bytes=3000\n");
    plant(&mut cluster, &two_serious_then_two_routine(topic));
    assert_eq!(after_upkeep(&mut cluster), [0, 1, 3]);
    assert!(why(&mut cluster).is_empty());
    assert_eq!(cluster.alter_broker(1, "", "zwirn.quarantine.max.bytes", Some("1000")).0, ErrorCode::None);
    assert_eq!(after_upkeep(&mut cluster), [1]);
    let sentence =
        "broker 1 deleted offset 0 of t-0 from its quarantine: the quarantine exceeded zwirn.quarantine.max.bytes.";
    assert_eq!(why(&mut cluster), [sentence]);
    let status = cluster.node(1).expect("it runs").status().broker.expect("a broker").quarantine;
    let counts: Vec<_> = status.iter().map(|of| (of.entries, of.bytes, of.evictions)).collect();
    assert_eq!(counts, [(0, 0, 1), (0, 0, 1), (1, 1_000, 0), (0, 0, 1), (0, 0, 0), (0, 0, 0)]);
}

#[test]
fn the_number_of_entries_is_bounded_and_listed_in_pages() {
    let (mut cluster, topic) = start(1, "");
    plant(&mut cluster, &(0..10_002).map(|offset| entry("t", topic, Reason::Diverged, offset)).collect::<Vec<_>>());
    assert_eq!(after_upkeep(&mut cluster)[0], 2);
    assert_eq!(list(&mut cluster).len(), 10_000);
}

#[test]
fn the_size_limit_waits_until_the_replica_is_in_sync() {
    let (mut cluster, topic) = start(3, "zwirn.quarantine.max.bytes=0\n");
    cluster.isolate_brokers();
    plant(&mut cluster, &two_serious_then_two_routine(topic));
    assert_eq!(after_upkeep(&mut cluster), [0, 1]);
    cluster.are_brokers_isolated = false;
    cluster.run(15_000);
    assert_eq!(after_upkeep(&mut cluster), [0; 0]);
}

#[test]
fn a_nearly_full_disk_takes_only_the_space_that_it_needs() {
    let (mut cluster, topic) = start(1, "");
    plant(&mut cluster, &two_serious_then_two_routine(topic).map(|entry| Entry { bytes: 1 << 20, ..entry }));
    cluster.members[&1].disk.limit_free_space("/", 20_000);
    assert_eq!(after_upkeep(&mut cluster), [0, 1, 3]);
    for _ in 0..35 {
        assert_eq!(cluster.produce(1, topic, &"x".repeat(100_000)).0, ErrorCode::None);
        cluster.run(1_500);
    }
    assert_eq!(after_upkeep(&mut cluster), [0; 0]);
}

#[test]
fn a_nearly_full_disk_takes_no_serious_entry_during_a_rebuild() {
    let (mut cluster, topic) = start(3, "");
    assert_eq!(cluster.produce(cluster.leader(topic), topic, "a").0, ErrorCode::None);
    cluster.isolate_brokers();
    cluster.members[&1].disk.put("/data/t-0/zwirn-damage", b"");
    plant(&mut cluster, &two_serious_then_two_routine(topic));
    cluster.members[&1].disk.limit_free_space("/", 100_000);
    cluster.members[&1].disk.put("/filler", &[0; 99_000]);
    assert_eq!(after_upkeep(&mut cluster), [0, 1]);
}

#[test]
fn entries_survive_a_reassignment_and_keep_their_ids() {
    let (mut cluster, topic) = start(3, "");
    plant(&mut cluster, &[entry("t", topic, Reason::Diverged, 0)]);
    let before = list(&mut cluster).remove(0);
    let partitions = vec![ReassignablePartition { replicas: Some(vec![2, 3]), ..Default::default() }];
    let topics = vec![ReassignableTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = AlterPartitionReassignmentsRequest { topics, timeout_ms: 5_000, ..Default::default() };
    cluster.ask(1, ApiKey::AlterPartitionReassignments, 0, &request);
    assert_eq!(after_upkeep(&mut cluster), [0]);
    plant(&mut cluster, &[]);
    assert_eq!(list(&mut cluster), [EntryInfo { log_start: -1, ..before }]);
}
