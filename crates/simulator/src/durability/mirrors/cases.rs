//! Deterministic cases. Most are defects that other mirroring tools have had.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use coordinator::OFFSETS_TOPIC;
use metadata::mirror::{Action, PartitionState, Query};
use protocol::api::ApiKey;
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec};
use testing::THIRD_PORT;

use super::*;

pub const FREQUENT_SNAPSHOTS: &str = "metadata.log.max.record.bytes.between.snapshots=1500\n";
const FIRST: TopicPartition = (TOPIC, 0);

type Case = fn() -> Verdict;

pub const ALL: &[(&str, Case)] = &[
    ("colliding producer ids", colliding_producer_ids),
    ("log start", log_start),
    ("start within a batch", start_within_batch),
    ("restarted source", restarted_source),
    ("reused epoch", reused_epoch),
    ("cleaned restore", cleaned_restore),
    ("emptied restore", emptied_restore),
    ("lost segment", lost_segment),
    ("compacted recovery", compacted_recovery),
    ("epochs in gaps", epochs_in_gaps),
    ("missed tombstones", missed_tombstones),
    ("own retention", own_retention),
    ("held settings", held_settings),
    ("shorter tombstones", shorter_tombstones),
    ("loop", mutual_mirrors),
    ("two destinations", two_destinations),
    ("empty transaction", empty_transaction),
    ("many topics", many_topics),
    ("group offsets", group_offsets),
    ("moving coordinator", moving_coordinator),
    ("snapshot", snapshot),
    ("one bad answer", one_bad_answer),
    ("removed setting", removed_setting),
    ("fetch 12", fetch_12),
    ("acls", acls),
    ("credentials", credentials),
    ("checkers", checkers),
];

/// Returns two clusters whose mirror has copied a few batches.
fn mirrored(settings: &str, of_mirror: &[(&str, &str)]) -> Verdict<Sites> {
    let mut sites = Sites::new(0, settings);
    sites.start_mirror(Destination, of_mirror)?;
    write(&mut sites, Source)?;
    sites.converge().map(|()| sites)
}

fn write(sites: &mut Sites, side: Side) -> Verdict {
    sites.await_isr(side)?;
    // Each call writes batches of the same sizes.
    sites.rng.seed(0);
    ensure!(sites.write(side, FIRST, 5)?, "the {side:?} refuses a write");
    Ok(())
}

fn restart(sites: &mut Sites, side: Side) -> Verdict {
    sites.kill_all(side);
    sites.heal(side);
    sites.await_isr(side)
}

/// The new producers repeat the ids and sequences of the old ones, also after the producer state was rebuilt from the log.
fn colliding_producer_ids() -> Verdict {
    [false, true].into_iter().try_for_each(|restarts| {
        let sites = &mut mirrored("", &[])?;
        let promoted = sites.promote()?;
        if restarts {
            restart(sites, Destination)?;
        }
        write(sites, Destination)?;
        sites.fail_back(&promoted)?;
        sites.converge()
    })
}

/// An idle copy follows the source's log start and keeps it in elections. A new copy of an emptied partition starts at its end.
fn log_start() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    sites.ledger.entries.clear();
    let end = sites.leader_log(Source, FIRST)?.offsets.end;
    for (start, leader) in [(3, Some(4)), (3, Some(5)), (3, None), (end, Some(6)), (end, None)] {
        sites.on(Source).delete_records(start);
        match leader {
            Some(id) => drop(sites.on(Destination).make_leader(TOPIC, id)),
            None => sites.on(Destination).delete(TOPIC),
        }
        sites.converge()?;
        let offsets = sites.leader_log(Destination, FIRST)?.offsets;
        ensure!(offsets == (start..end), "the copy has {offsets:?} instead of {start}..{end}");
    }
    sites.switch_over()?;
    sites.converge()
}

/// A follower misses a failback, and its leader's log then starts within a batch at whose offsets the follower has other records.
fn start_within_batch() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let promoted = sites.promote()?;
    for side in [Source, Source, Destination] {
        write(sites, side)?;
    }
    let [old, new] = [Source, Destination].map(|side| sites.leader_log(side, FIRST).unwrap_or_default());
    let last = old.batches.keys().find(|last| new.offsets.contains(last) && !new.batches.contains_key(last));
    let start = last.ok_or("both logs have the same batches")? + 1;
    let follower = sites.leader(Source, FIRST)? % 3 + 1;
    sites.rig.stop(follower, Stop::Kill, 0);
    sites.fail_back(&promoted)?;
    sites.eventually(Sites::failed_or_caught_up)?;
    sites.on(Source).delete_records(start);
    sites.eventually(Sites::failed_or_caught_up)?;
    sites.ledger.entries.clear();
    sites.converge()
}

/// The source restarts with the high watermark of its last checkpoint.
fn restarted_source() -> Verdict {
    let sites = &mut mirrored("replica.high.watermark.checkpoint.interval.ms=600000\n", &[])?;
    episodes::lose_records(sites, |sites| restart(sites, Source))?;
    sites.has_source_loss = false;
    write(sites, Source)?;
    sites.converge()
}

/// A restored source writes under the copy's last epoch, and a follower is cut off during the operator's attempt to recover.
fn reused_epoch() -> Verdict {
    let raise_epoch = |sites: &mut Sites| {
        sites.eventually(|sites| {
            let next = sites.leader(Source, FIRST)? % 3 + 1;
            sites.on(Source).make_leader(TOPIC, next);
            let epoch = sites.rig.partition(TOPIC).map(|(_, state)| state.leader_epoch.0);
            ensure!(epoch == Some(8), "the epoch is {epoch:?}");
            Ok(())
        })
    };
    let sites = &mut mirrored("", &[])?;
    episodes::restore_after(sites, |sites| raise_epoch(sites).and(write(sites, Source)).and(sites.converge()))?;
    raise_epoch(sites)?;
    sites.rig.run(4_000);
    let follower = sites.leader(Destination, FIRST)? % 3 + 4;
    sites.set_follower(Destination, follower, Route::Broken);
    sites.recover(FIRST)?;
    (0..2).try_for_each(|_| write(sites, Source))?;
    sites.rig.run(10_000);
    sites.converge()
}

/// A restored source writes other records under the copy's epoch, and its cleaner removes the batch at the copy's end. A paused mirror
/// finds an earlier batch that differs. A running one has seen the difference, and remembers it through a restart.
fn cleaned_restore() -> Verdict {
    let put = |sites: &mut Sites, keys: &[u8]| {
        keys.iter().try_for_each(|key| {
            let mut batch = BatchBuilder::new(BatchSpec::default());
            batch.append(sites.rig.cluster.now.wall_ms, Some(&[*key]), Some(b""), &[]);
            sites.rig.run(2_100);
            sites.on(Source).produce(COMPACTED, batch.build()).map(drop).ok_or("a write fails")
        })
    };
    for (is_paused, keys) in [(true, b"nxxxx"), (false, b"xxxxx")] {
        let sites = &mut mirrored("", &[])?;
        put(sites, b"ab")?;
        sites.kill_all(Source);
        let backups = Vec::from_iter(sites.ids(Source).map(|id| (id, sites.rig.disk(id).fork())));
        restart(sites, Source)?;
        put(sites, b"cdefg")?;
        sites.eventually(Sites::failed_or_caught_up)?;
        sites.command(Destination, if is_paused { Action::Pause(None) } else { Action::Resume(None) })?;
        episodes::restore_disks(sites, backups);
        restart(sites, Source)?;
        put(sites, keys).and(put(sites, b"xxxx"))?;
        restart(sites, Destination)?;
        sites.command(Destination, Action::Resume(None))?;
        sites.rig.run(5_000);
        let copy = &sites.report(Destination).topics[COMPACTED].partitions[&0];
        ensure!(copy.problem.as_ref().is_some_and(|why| why.contains("other records")), "the copy is {copy:?}");
    }
    Ok(())
}

/// The source has deleted all records, so no batch confirms the copy. It is then restored, and grows past the copy's end again.
fn emptied_restore() -> Verdict {
    for local_settings in ["", "retention.ms"] {
        let sites = &mut mirrored("", &[("topic.properties.exclude", local_settings)])?;
        sites.kill_all(Source);
        let backups = Vec::from_iter(sites.ids(Source).map(|id| (id, sites.rig.disk(id).fork())));
        restart(sites, Source).and(write(sites, Source)).and(sites.converge())?;
        let end = sites.leader_log(Source, FIRST)?.offsets.end;
        sites.on(Source).delete_records(end);
        restart(sites, Destination)?;
        sites.rig.run(5_000);
        episodes::restore_disks(sites, backups);
        restart(sites, Source)?;
        sites.rig.run(5_000);
        sites.producers(Source, FIRST).restart();
        (0..2).try_for_each(|_| write(sites, Source))?;
        sites.rig.run(5_000);
        let copy = &sites.report(Destination).topics[TOPIC].partitions[&0];
        let is_expected = copy.state == PartitionState::Failed && copy.is_recoverable == local_settings.is_empty();
        ensure!(is_expected, "the copy is {copy:?}");
    }
    Ok(())
}

/// All replicas of the copy lose a segment that the source still has. Only a failover gives its records up.
fn lost_segment() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let base = sites.leader_log(Source, FIRST)?.offsets.end;
    for _ in 0..2 {
        sites.rig.run(3_000);
        write(sites, Source).and(sites.converge())?;
    }
    sites.rig.run(10_000);
    sites.kill_all(Destination);
    sites.ids(Destination).for_each(|id| sites.rig.disk(id).put(format!("/data/t-0/{base:020}.log"), b""));
    sites.heal(Destination);
    sites.rig.run(30_000);
    ensure!(sites.is_damaged(TOPIC), "the copy hides its loss");
    sites.promote()?;
    sites.eventually(|sites| {
        ensure!(!sites.leader_log(Destination, FIRST)?.is_repairing, "the promoted log stays damaged");
        Ok(())
    })
}

/// The truncated leader needs a rebuild. It must not hand over to a follower that still has the lost records.
fn compacted_recovery() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    sites.write(Source, (COMPACTED, 0), 5)?;
    episodes::elect_uncleanly(sites, COMPACTED)?;
    ensure!(sites.eventually(Sites::failed_or_caught_up)?.is_some(), "the copy does not fail");
    sites.ids(Destination).for_each(|id| sites.set_follower(Destination, id, Route::Slow(500)));
    sites.recover((COMPACTED, 0))?;
    sites.has_source_loss = false;
    sites.converge()
}

/// The source's cleaner has removed the first batch of some epochs. With later starts, a failback would keep abandoned records.
/// A restarted copy passes the starts on to a new replica, also if the topic is no longer compacted.
fn epochs_in_gaps() -> Verdict {
    ["compact", "delete"].into_iter().try_for_each(|policy| {
        let (sites, partition) = (&mut Sites::new(0, ""), (COMPACTED, 0));
        let starts = compact_epochs(sites)?;
        sites.on(Source).set_on_topic(COMPACTED, "cleanup.policy", policy);
        sites.start_mirror(Destination, &[])?;
        sites.converge()?;
        sites.on(Destination).reassign_topic(COMPACTED, &[4, 5]);
        sites.rig.run(10_000);
        restart(sites, Destination)?;
        sites.on(Destination).reassign_topic(COMPACTED, &[4, 5, 6]);
        sites.converge()?;
        sites.ids(Destination).try_for_each(|id| {
            let copied = sites.epoch_starts(id, partition);
            ensure!(copied == starts, "with {policy}, broker {id} has the epochs {copied:?} instead of {starts:?}");
            Ok(())
        })
    })
}

/// Returns the start of each epoch of the source's compacted log, after its cleaner has removed some of them.
fn compact_epochs(sites: &mut Sites) -> Verdict<BTreeMap<i32, i64>> {
    let partition = (COMPACTED, 0);
    for leader in sites.ids(Source).cycle().take(20) {
        sites.on(Source).make_leader(COMPACTED, leader);
        sites.eventually(|sites| sites.write(Source, partition, 2))?;
        sites.end_transactions(Source, partition)?;
        sites.rig.run(3_000);
    }
    let source = sites.leader_log(Source, partition)?;
    let is_in_gap = |start: &i64| {
        let next = source.batches.range(start..).next().and_then(|(_, batch)| batch.first_chunk());
        next.is_some_and(|base_offset| i64::from_be_bytes(*base_offset) > *start)
    };
    let leader = sites.leader(Source, partition)?;
    let starts = sites.epoch_starts(leader, partition);
    ensure!(starts.values().any(is_in_gap), "no epoch begins in a gap: {starts:?}");
    Ok(starts)
}

/// The new source's cleaner drops records while the old one is away. The old one's own late write must not hide how long that was.
fn missed_tombstones() -> Verdict {
    let (sites, partition) = (&mut mirrored("log.cleaner.delete.retention.ms=20000\n", &[])?, (COMPACTED, 0));
    sites.write(Source, partition, 5)?;
    sites.converge()?;
    let promoted = sites.promote()?;
    for _ in 0..10 {
        sites.write(Destination, partition, 6)?;
        sites.end_transactions(Destination, partition)?;
        sites.rig.run(3_000);
    }
    sites.write(Source, partition, 1)?;
    sites.fail_back(&promoted)?;
    let copy = |sites: &mut Sites| sites.report(Destination).topics[COMPACTED].partitions[&0].clone();
    for _ in 0..2 {
        sites.eventually(|sites| {
            let copy = copy(sites);
            ensure!(
                copy.problem.as_ref().is_some_and(|why| why.contains("delete.retention.ms")),
                "the copy is {copy:?}"
            );
            Ok(())
        })?;
        restart(sites, Destination)?;
    }
    sites.eventually(|sites| {
        sites.recover(partition)?;
        ensure!(copy(sites).lag() == Some(0), "the copy does not recover");
        Ok(())
    })?;
    sites.command(Destination, Action::Pause(None))?;
    for _ in 0..10 {
        sites.write(Source, partition, 6)?;
        sites.end_transactions(Source, partition)?;
        sites.rig.run(3_000);
    }
    sites.command(Destination, Action::Resume(None))?;
    sites.eventually(|sites| {
        ensure!(copy(sites).state == PartitionState::Failed, "one recovery has covered a second outage");
        Ok(())
    })
}

/// The source's `delete.retention.ms` decides whether a copy has missed tombstones, although the copy still has a longer one.
fn shorter_tombstones() -> Verdict {
    let (sites, partition) = (&mut mirrored("log.cleaner.delete.retention.ms=86400000\n", &[])?, (COMPACTED, 0));
    sites.write(Source, partition, 5)?;
    sites.converge()?;
    sites.eventually(|sites| {
        sites.write(Source, partition, 1)?;
        sites.rig.run(1_000);
        let copy = &sites.report(Destination).topics[COMPACTED].partitions[&0];
        ensure!(copy.last_stable_offset < copy.high_watermark, "the copy has no open transaction");
        Ok(())
    })?;
    sites.command(Destination, Action::Pause(None))?;
    sites.on(Source).alter_config((2, COMPACTED), "delete.retention.ms", Some("20000"));
    for _ in 0..10 {
        sites.write(Source, partition, 6)?;
        sites.end_transactions(Source, partition)?;
        sites.rig.run(3_000);
    }
    sites.command(Destination, Action::Resume(None))?;
    sites.eventually(|sites| {
        let copy = sites.report(Destination).topics[COMPACTED].partitions[&0].clone();
        ensure!(copy.problem.as_ref().is_some_and(|why| why.contains("behind for longer")), "the copy is {copy:?}");
        ensure!(!copy.is_recoverable, "a recovery could commit an aborted transaction");
        Ok(())
    })
}

/// A copy deletes only what its source has deleted, whatever its last known settings say. Its retention begins with the failover.
fn own_retention() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    sites.on(Source).alter_config((2, TOPIC), "retention.ms", Some("40000"));
    sites.rig.run(7_000);
    sites.command(Destination, Action::Pause(None))?;
    sites.rig.run(50_000);
    ensure!(sites.leader_log(Destination, FIRST)?.offsets.start == 0, "the copy expires records by itself");
    sites.command(Destination, Action::Stop(None))?;
    sites.eventually(|sites| {
        ensure!(sites.leader_log(Destination, FIRST)?.offsets.start > 0, "the promoted topic has no retention");
        Ok(())
    })
}

/// A copy that is not being copied gets a longer retention, but not a shorter one.
fn held_settings() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    sites.on(Source).alter_config((2, TOPIC), "retention.ms", Some("40000"));
    sites.rig.run(7_000);
    sites.command(Destination, Action::Pause(None))?;
    for value in ["-1", "1"] {
        sites.on(Source).alter_config((2, TOPIC), "retention.ms", Some(value));
        sites.rig.run(7_000);
    }
    sites.command(Destination, Action::Stop(None))?;
    sites.rig.run(50_000);
    ensure!(sites.leader_log(Destination, FIRST)?.offsets.start == 0, "the promoted topic has a wrong retention");
    Ok(())
}

/// Two clusters mirror each other. A deleted topic must not come back from its own copy.
fn mutual_mirrors() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    sites.start_mirror(Source, &[])?;
    sites.on(Source).delete(TOPIC);
    sites.rig.run(10_000);
    let report = sites.report(Source);
    let is_reported = report.topic_problems.get(TOPIC).is_some_and(|why| why.contains("loop"));
    ensure!(is_reported && report.topics.is_empty(), "the loop goes unnoticed: {report:?}");
    Ok(())
}

/// Only one of two clusters with a mirror of the same name may take a topic over.
fn two_destinations() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let id = sites.report(Destination).topics[TOPIC].source_id;
    let fence = |cluster: &str| BTreeMap::from([(id, cluster.to_owned())]);
    for action in [Action::Fence(fence("b")), Action::Fence(fence("b")), Action::Unfence(fence("c"))] {
        sites.command(Source, action)?;
    }
    ensure!(sites.command(Source, Action::Fence(fence("c"))).is_err(), "the source hands a topic over twice");
    Ok(())
}

/// A producer that a fence refuses aborts its transaction. If that moved the log end, no switchover could finish.
fn empty_transaction() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let (id, before) = (sites.report(Destination).topics[TOPIC].source_id, sites.leader_log(Source, FIRST)?.offsets);
    sites.command(Source, Action::Fence(BTreeMap::from([(id, "b".to_owned())])))?;
    sites.rig.run(1_000);
    sites.on(Source).write_marker(FIRST, 77, false);
    ensure!(sites.leader_log(Source, FIRST)?.offsets == before, "the fenced log has grown");
    Ok(())
}

/// The topics need more than one request to the source. They are empty and have one replica.
fn many_topics() -> Verdict {
    const COUNT: usize = 600;
    let sites = &mut mirrored("", &[])?;
    let topic = |number| create_topics_request::CreatableTopic {
        name: format!("many-{number}").into(),
        num_partitions: 1,
        replication_factor: 1,
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: (0..COUNT).map(topic).collect(), ..Default::default() };
    sites.on(Source).ask_controller(ApiKey::CreateTopics, 7, &request);
    sites.eventually(|sites| {
        let count = sites.expect(Destination, PartitionState::Mirroring)?.topics.len();
        ensure!(count == COUNT + TOPICS.len(), "only {count} topics are copied");
        Ok(())
    })?;
    sites.kill_all(Source);
    sites.promote().map(drop)
}

/// Every round copies the offset, also 0, but not beyond the copy's end and not for a stopped topic.
fn group_offsets() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let end = sites.leader_log(Source, FIRST)?.offsets.end;
    for offset in [0, 2, end + 100] {
        sites.commit(Source, offset)?;
        sites.await_group(offset.min(end))?;
    }
    let id = sites.report(Destination).topics[TOPIC].id;
    sites.command(Destination, Action::Stop(Some(vec![id])))?;
    sites.commit(Destination, 1)?;
    sites.rig.run(10_000);
    sites.await_group(1)
}

/// The group moves from a broker that has not begun its round to one that has ended it.
fn moving_coordinator() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let refresh = Query { refreshes: true, ..Query::default() };
    let rarely = [("metadata.refresh.interval.ms".to_owned(), Some("3600000".to_owned()))];
    sites.command(Destination, Action::Alter(rarely.into()))?;
    let old = sites.leader(Destination, (OFFSETS_TOPIC, 0))?;
    sites.rig.run(3_000);
    sites.commit(Source, 2)?;
    for id in sites.ids(Destination).filter(|id| *id != old) {
        sites.rig.ask(id, ApiKey::DescribeCluster, 0, &refresh.to_request());
    }
    sites.rig.run(1_000);
    sites.on(Destination).make_leader(OFFSETS_TOPIC, old % 3 + 4);
    sites.rig.ask(old, ApiKey::DescribeCluster, 0, &refresh.to_request());
    sites.eventually(|sites| sites.report(Destination).sync_layout.ok_or("no round ends".to_owned()))?;
    ensure!(sites.committed(Destination)? == Some(2), "each broker has left the group to another");
    Ok(())
}

/// A pause and the cuts survive a restart from a metadata snapshot. The lag is unknown until the source answers.
fn snapshot() -> Verdict {
    let restart_from_snapshot = |sites: &mut Sites| {
        let disk = sites.rig.disk(*sites.ids(Destination).start());
        let before = disk.paths();
        (0..40).for_each(|ms| sites.on(Destination).set_on_brokers("log.cleaner.backoff.ms", &format!("10{ms:02}")));
        sites.rig.run(1_000);
        let mut added = disk.paths().into_iter().filter(|path| !before.contains(path));
        ensure!(added.any(|path| path.extension().is_some_and(|end| end == "checkpoint")), "no snapshot is written");
        restart(sites, Destination)
    };
    let sites = &mut mirrored(FREQUENT_SNAPSHOTS, &[])?;
    sites.command(Destination, Action::Pause(None))?;
    restart_from_snapshot(sites)?;
    sites.expect(Destination, PartitionState::Paused)?;
    sites.set_link(Route::Broken);
    sites.command(Destination, Action::Resume(None))?;
    sites.rig.run(1_000);
    let report = sites.expect(Destination, PartitionState::Connecting)?;
    ensure!(report.partitions().all(|(.., p)| p.lag().is_none()), "a lag is reported before the first answer");
    write(sites, Source)?;
    let promoted = sites.promote()?;
    restart_from_snapshot(sites)?;
    ensure!(sites.report(Destination).topics[TOPIC].cuts == promoted.topics[TOPIC].cuts, "the cuts have changed");
    sites.fail_back(&promoted)?;
    restart_from_snapshot(sites)?;
    sites.converge()
}

/// Overwrites a pattern in the responses to the second cluster, and returns the count of those responses.
fn rewrite(sites: &mut Sites, pattern: Vec<u8>, replacement: &'static [u8]) -> Rc<Cell<u32>> {
    let count = Rc::new(Cell::new(0));
    let shared = count.clone();
    sites.rig.cluster.tamper = Some(Box::new(move |id, frame| {
        if let Some(at) = frame.windows(pattern.len()).position(|bytes| id > 3 && bytes == pattern) {
            frame[at..][..replacement.len()].copy_from_slice(replacement);
            shared.set(shared.get() + 1);
        }
    }));
    count
}

/// The source's metadata deny for a moment that the topic exists.
fn one_bad_answer() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    let id = sites.report(Destination).topics[TOPIC].source_id;
    let count = rewrite(sites, [&b"\0\0\x02t"[..], &id.0].concat(), &[0, 3]);
    ensure!(sites.rig.until(PATIENCE_MS, |_| count.get() >= 3), "no answer was changed");
    sites.rig.cluster.tamper = None;
    sites.expect(Destination, PartitionState::Mirroring)?;
    write(sites, Source)?;
    sites.converge()
}

fn removed_setting() -> Verdict {
    let sites = &mut mirrored("", &[])?;
    [Some("7"), None].into_iter().try_for_each(|value| {
        sites.on(Source).alter_config((2, TOPIC), "segment.jitter.ms", value);
        sites.eventually(|sites| {
            let configs = sites.on(Destination).contact().and_then(|(_, image)| image.topic_configs(TOPIC));
            let copied = configs.and_then(|configs| configs.get("segment.jitter.ms")).map(String::as_str);
            ensure!(copied == value, "the setting {value:?} is copied as {copied:?}");
            Ok(())
        })
    })
}

/// Kafka 2.8 names topics in a fetch. The copies have one replica, because the rewritten ApiVersions would reach followers too.
fn fetch_12() -> Verdict {
    let sites = &mut Sites::new(0, "offsets.topic.replication.factor=1\n");
    let answer = sites.rig.ask(1, ApiKey::ApiVersions, 0, &ApiVersionsRequest::default()).ok_or("no versions")?;
    let range = answer.windows(6).find(|bytes| bytes.starts_with(&[0, 1, 0, 4])).ok_or("Fetch 4 is not listed")?;
    let count = rewrite(sites, [range, &[0, 0, 2]].concat(), &[0, 1, 0, 4, 0, 12]);
    sites.start_mirror(Destination, &[("replication.factor", "1")])?;
    for leader in 1..=3 {
        sites.on(Source).make_leader(TOPIC, leader);
        write(sites, Source)?;
        sites.converge()?;
    }
    ensure!(count.get() > 0, "no answer was changed");
    Ok(())
}

/// The mirror adds and removes the source's ACLs, and leaves the local ones alone. A paused copy must not become open to all.
fn acls() -> Verdict {
    let settings = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:ANONYMOUS\n\
         allow.everyone.if.no.acl.found=true\n";
    let sites = &mut mirrored(settings, &[("acls.include", ".*")])?;
    sites.command(Destination, Action::Pause(None))?;
    for (side, topic, principal) in [(Destination, TRIMMED, "User:local"), (Source, TOPIC, "User:copied")] {
        let (resource_name, principal, host) = (topic.into(), principal.into(), "*".into());
        let acl = create_acls_request::AclCreation {
            resource_type: 2,
            resource_name,
            principal,
            host,
            operation: 3,
            permission_type: 3,
            ..Default::default()
        };
        sites.on(side).ask_controller(
            ApiKey::CreateAcls,
            3,
            &CreateAclsRequest { creations: vec![acl], ..Default::default() },
        );
    }
    let expect = |sites: &mut Sites, count| {
        let (_, image) = sites.on(Destination).contact().ok_or("no node runs")?;
        let users = Vec::from_iter(image.acls.iter().map(|(_, acl)| acl.principal.to_string()));
        ensure!(
            users.len() == count && users.iter().any(|user| user == "User:local"),
            "the ACLs are those of {users:?}"
        );
        Ok(())
    };
    sites.eventually(|sites| expect(sites, 2))?;
    let filter = delete_acls_request::DeleteAclsFilter {
        resource_type_filter: 2,
        resource_name_filter: None,
        principal_filter: None,
        host_filter: None,
        operation: 3,
        permission_type: 3,
        ..Default::default()
    };
    sites.on(Source).ask_controller(
        ApiKey::DeleteAcls,
        3,
        &DeleteAclsRequest { filters: vec![filter], ..Default::default() },
    );
    sites.rig.run(7_000);
    expect(sites, 2)?;
    sites.command(Destination, Action::Resume(None))?;
    sites.eventually(|sites| expect(sites, 1))
}

/// A new login replaces the open connections, and no response has the password.
fn credentials() -> Verdict {
    const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
    let settings = format!(
        "listeners=PLAINTEXT://host{{id}}:9092,CONTROLLER://host{{id}}:9093,LOGIN://host{{id}}:{THIRD_PORT}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LOGIN:SASL_PLAINTEXT\n\
         sasl.enabled.mechanisms=PLAIN\nlistener.name.login.plain.sasl.jaas.config={MODULE} user_m=\"sesame\";\n"
    );
    let login = |password| format!("{MODULE} username=\"m\" password=\"{password}\";");
    let alter = |password| Action::Alter(BTreeMap::from([("sasl.jaas.config".to_owned(), Some(login(password)))]));
    let (address, jaas) = (format!("host1:{THIRD_PORT}"), login("sesame"));
    let of_mirror = [
        ("bootstrap.servers", &*address),
        ("security.protocol", "SASL_PLAINTEXT"),
        ("sasl.mechanism", "PLAIN"),
        ("sasl.jaas.config", &jaas),
    ];
    let sites = &mut mirrored(&settings, &of_mirror)?;
    sites.command(Destination, alter("sesame-2"))?;
    sites.rig.run(5_000);
    let problems = sites.expect(Destination, PartitionState::Connecting)?.problems;
    ensure!(problems.iter().any(|why| why.contains("refuses the login")), "the problems are {problems:?}");
    let resources = [(4, ""), (4, "4"), (2, TOPIC)].map(|(resource_type, name)| {
        describe_configs_request::DescribeConfigsResource {
            resource_type,
            resource_name: name.into(),
            configuration_keys: None,
            ..Default::default()
        }
    });
    let describe = DescribeConfigsRequest { resources: resources.into(), include_synonyms: true, ..Default::default() };
    let configs = sites.rig.ask(4, ApiKey::DescribeConfigs, 4, &describe);
    for answer in [configs, sites.rig.ask(4, ApiKey::DescribeCluster, 0, &Query::default().to_request())] {
        ensure!(
            !String::from_utf8_lossy(&answer.ok_or("no answer")?).contains("sesame"),
            "a response has the password"
        );
    }
    sites.command(Destination, alter("sesame"))?;
    write(sites, Source)?;
    sites.converge()
}

/// Checkers that notice nothing would pass every seed, so each one gets a state that it has to refuse.
fn checkers() -> Verdict {
    let refuses = |verdict: Verdict, text: &str| {
        ensure!(
            verdict.as_ref().is_err_and(|problem| problem.contains(text)),
            "\"{text}\" is not reported: {verdict:?}"
        );
        Ok(())
    };
    let sites = &mut mirrored("", &[])?;
    let flip = |sites: &Sites| sites.rig.disk(5).flip_bits("/data/t-0/00000000000000000000.log".as_ref(), 30, 1);
    flip(sites);
    refuses(sites.check_step(), "differs from the source")?;
    flip(sites);
    sites.link_broken_since_ms = Some(0);
    refuses(sites.check_step(), "without an answer")?;
    sites.set_link(Route::Broken);
    write(sites, Source)?;
    let promoted = sites.promote()?;
    refuses(sites.check_nothing_is_cut(&promoted), "the switchover loses")?;
    sites.commit(Destination, 1_000)?;
    refuses(sites.check_promotion(&promoted), "above the cut")?;
    write(sites, Destination)?;
    refuses(sites.check_promotion(&promoted), "stay open")?;
    let end = std::mem::take(sites.producers(Destination, FIRST)).end;
    sites.producers(Destination, FIRST).end = end;
    refuses(write(sites, Destination), "the old offset")?;
    sites.fail_back(&promoted)?;
    sites.converge()?;
    for disk in sites.ids(Destination).map(|id| sites.rig.disk(id)) {
        let entries = disk.paths().into_iter().filter(|path| path.extension().is_some_and(|end| end == "records"));
        entries.for_each(|path| disk.put(path, b""));
    }
    refuses(sites.check_ledger(), "has lost")?;
    let drop_copy = |sites: &mut Sites| {
        sites.on(Source).delete_records(2);
        Ok(())
    };
    refuses(episodes::lose_records(sites, drop_copy), "without the operator")
}
