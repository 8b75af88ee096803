//! The steps of `zwirn mirror`, with faults between them.

use std::collections::BTreeMap;

use metadata::mirror::settings::{BOOTSTRAP_SERVERS, SOURCE_CLUSTER_ID, STOPPED};
use metadata::mirror::{
    Action, Command, CommandResult, MirrorReport, PartitionState, Query, Report, ReversedTopic, Wire,
};
use protocol::api::ApiKey;
use protocol::messages::{CreateTopicsRequest, DescribeClusterRequest};

use super::*;
use crate::client::decoded;
use crate::durability::rig::CLUSTER_IDS;

const MIRROR: &str = "dr";

impl Sites {
    pub fn command(&mut self, side: Side, action: Action) -> Verdict {
        let request = Command { mirror: MIRROR.to_owned(), action }.to_request();
        self.insist(side, |sites| {
            let answer =
                sites.on(side).ask_controller(ApiKey::CreateTopics, 7, &request).ok_or("a command gets no answer")?;
            let result = CommandResult::from_tags(&decoded::<CreateTopicsRequest<'_>>(&answer, 7)?.unknown_tags);
            ensure!(result == Some(CommandResult::default()), "a command gets {result:?}");
            Ok(())
        })
    }

    pub fn query(&mut self, side: Side, query: &Query) -> MirrorReport {
        let running = Vec::from_iter(self.ids(side).filter(|id| self.rig.is_running(*id)));
        let answers = running.into_iter().map(|id| {
            let answer = self.rig.ask(id, ApiKey::DescribeCluster, 0, &query.to_request())?;
            Report::from_tags(&decoded::<DescribeClusterRequest>(&answer, 0).ok()?.unknown_tags)
        });
        Report::merge(answers).and_then(|mut report| report.mirrors.remove(MIRROR)).unwrap_or_default()
    }

    pub fn report(&mut self, side: Side) -> MirrorReport {
        self.query(side, &Query::default())
    }

    /// Returns the report if all partitions are in this state.
    pub fn expect(&mut self, side: Side, state: PartitionState) -> Verdict<MirrorReport> {
        let report = self.report(side);
        let other = report.partitions().find(|(.., partition)| partition.state != state);
        ensure!(other.is_none(), "a partition is not {state:?}: {other:?}");
        ensure!(
            report.topics.len() >= TOPICS.len(),
            "a topic is missing: {:?} {:?}",
            report.problems,
            report.topic_problems
        );
        Ok(report)
    }

    /// Creates the mirror on one side, or starts it again.
    pub fn start_mirror(&mut self, side: Side, more: &[(&str, &str)]) -> Verdict {
        if self.on(side).contact().is_some_and(|(_, image)| image.mirrors.settings.contains_key(MIRROR)) {
            return self.command(side, Action::Alter(BTreeMap::from([(STOPPED.to_owned(), None)])));
        }
        let other = 1 - self.index(side);
        let settings = [
            (BOOTSTRAP_SERVERS, ["host1:9092,host2:9092", "host4:9092,host5:9092"][other]),
            (SOURCE_CLUSTER_ID, CLUSTER_IDS[other]),
            ("fetch.max.bytes", "1024"),
        ];
        let settings = settings.iter().chain(more).map(|(key, value)| (key.to_string(), value.to_string()));
        self.command(side, Action::Create(settings.collect()))
    }

    /// Makes the copies writable, and returns the report with their cuts.
    pub fn promote(&mut self) -> Verdict<MirrorReport> {
        tracing::info!("the operator stops the mirror");
        self.command(Destination, Action::Stop(None))?;
        self.interrupt(Destination);
        let report = self.insist(Destination, |sites| sites.expect(Destination, PartitionState::Stopped))?;
        for partition @ (topic, number) in self.partitions(Destination) {
            let cut = report.topics[topic].cuts.get(&number).ok_or("a stopped partition has no cut")?;
            tracing::info!(?partition, ?cut, "the partition is writable");
            *self.producers(Destination, partition) = Default::default();
            self.producers(Destination, partition).end = cut.offset.0;
        }
        self.check_promotion(&report).map(|()| report)
    }

    fn fence(&mut self, copies: &MirrorReport) -> Verdict {
        tracing::info!("the operator fences the source");
        let destination = CLUSTER_IDS[self.index(Destination)];
        self.command(
            Source,
            Action::Fence(copies.topics.values().map(|topic| (topic.source_id, destination.to_owned())).collect()),
        )?;
        self.interrupt(Source);
        Ok(())
    }

    /// Makes the source follow the promoted cluster, which swaps the sides.
    pub fn fail_back(&mut self, promoted: &MirrorReport) -> Verdict {
        self.fence(promoted)?;
        self.insist(Source, |sites| sites.expect(Source, PartitionState::Fenced))?;
        self.start_mirror(Source, &[])?;
        let topics = promoted.topics.values();
        let topics =
            topics.map(|topic| ReversedTopic { id: topic.source_id, source_id: topic.id, cuts: topic.cuts.clone() });
        tracing::info!("the operator reverses the mirror");
        self.command(Source, Action::Reverse(topics.collect()))?;
        let (old, new) = (self.index(Source), self.index(Destination));
        for entry in self.ledger.entries.iter_mut().filter(|entry| entry.home == Some(old)) {
            let cut = &promoted.topics[entry.partition.0].cuts[&entry.partition.1];
            entry.home = (entry.offset < cut.offset.0 && !self.has_source_loss).then_some(new);
        }
        self.is_reversed = !self.is_reversed;
        self.interrupt(Destination);
        self.churn(10)
    }

    /// A switchover that does not finish in time is canceled, and is run again without the old faults.
    pub fn switch_over(&mut self) -> Verdict {
        let committed = self.drain(8_000).or_else(|_| {
            let destination = CLUSTER_IDS[self.index(Destination)];
            let ids =
                self.insist(Source, |sites| Ok(sites.on(Source).contact().ok_or("no node runs")?.1.topic_ids.clone()))?;
            self.command(Source, Action::Unfence(ids.values().map(|id| (*id, destination.to_owned())).collect()))?;
            self.converge()?;
            let has_faults = std::mem::take(&mut self.has_faults);
            let result = self.drain(PATIENCE_MS);
            self.has_faults = has_faults;
            result
        })?;
        let promoted = self.promote()?;
        self.write_somewhere(Source)?;
        self.check_nothing_is_cut(&promoted)?;
        let copied = self.insist(Destination, |sites| sites.committed(Destination))?;
        ensure!(copied == committed, "the switchover moves the group from {committed:?} to {copied:?}");
        self.write_somewhere(Destination)?;
        self.fail_back(&promoted)
    }

    /// Returns the group's offset on the source.
    fn drain(&mut self, timeout_ms: i64) -> Verdict<Option<i64>> {
        let copies = self.within(timeout_ms, |sites| sites.expect(Destination, PartitionState::Mirroring))?;
        self.fence(&copies)?;
        self.churn(3)?;
        self.within(timeout_ms, |sites| {
            sites.partitions(Source).into_iter().try_for_each(|partition| sites.end_transactions(Source, partition))?;
            let source = sites.expect(Source, PartitionState::Fenced)?;
            let copies = sites.expect(Destination, PartitionState::Mirroring)?;
            source.partitions().try_for_each(|(topic, number, p)| {
                let copied =
                    copies.topics[topic].partitions.get(&number).ok_or("a partition is missing")?.high_watermark;
                ensure!(
                    [p.log_end, p.high_watermark, p.last_stable_offset] == [copied; 3],
                    "the copy of {p:?} ends at {copied}"
                );
                Ok(())
            })
        })?;
        let before = self.within(timeout_ms, |sites| sites.committed(Source))?;
        self.rig.run(1);
        let asked_ms = self.rig.cluster.now.mono_ms;
        self.query(Destination, &Query { refreshes: true, ..Query::default() });
        self.within(timeout_ms, |sites| {
            let (waited_ms, report) = (sites.rig.cluster.now.mono_ms - asked_ms, sites.report(Destination));
            let age_ms = report.sync_layout.and(report.sync_age_ms);
            ensure!(age_ms.is_some_and(|ms| ms <= waited_ms), "no round ends: {:?}", report.problems);
            Ok(())
        })?;
        ensure!(self.committed(Source)? == before, "a commit that had timed out has taken effect during the round");
        Ok(before)
    }

    /// Ends all faults, applies the remedies of failed partitions, and checks everything once the copy has caught up.
    pub fn converge(&mut self) -> Verdict {
        for _ in 0..20 {
            self.heal_all();
            self.await_isr(Source)?;
            self.await_isr(Destination)?;
            let Some((partition, is_recoverable)) = self.eventually(Sites::failed_or_caught_up)? else {
                self.has_source_loss = false;
                return self.check_converged();
            };
            tracing::info!(?partition, is_recoverable, "the operator applies a remedy");
            if is_recoverable {
                self.recover(partition)?;
            } else {
                self.on(Destination).delete(partition.0);
                self.ledger.entries.retain(|entry| entry.home.is_some() || entry.partition.0 != partition.0);
            }
        }
        Err(format!("the remedies do not help: {:?}", self.expect(Destination, PartitionState::Mirroring).err()))
    }

    pub fn recover(&mut self, partition: TopicPartition) -> Verdict {
        self.has_recovered = true;
        let copied = self.leader_log(Destination, partition)?.records.into_iter().filter(|_| partition.0 == TOPIC);
        self.ledger.entries.extend(copied.map(|(offset, id)| workload::Entry { partition, offset, id, home: None }));
        let recovers = Vec::from_iter(self.on(Destination).partition(partition.0).map(|(id, _)| id));
        self.interrupt(Destination);
        self.query(Destination, &Query { recovers, ..Query::default() });
        self.interrupt(Destination);
        self.rig.run(1_500);
        Ok(())
    }

    pub fn is_damaged(&mut self, topic: &str) -> bool {
        let report = self.report(Destination);
        report
            .partitions()
            .any(|(name, _, p)| name == topic && p.problem.as_ref().is_some_and(|why| why.contains("is damaged")))
    }

    pub fn await_isr(&mut self, side: Side) -> Verdict {
        self.eventually(|sites| {
            for id in sites.ids(side) {
                let node = sites.rig.cluster.members[&id].node.as_ref().filter(|node| node.status().is_ready());
                let node = node.ok_or_else(|| format!("node {id} is not ready: {:?}", sites.rig.cluster.fatal))?;
                for topic in node.image().topics.values() {
                    let short = topic.partitions.values().find(|p| p.isr.len() < p.replicas.len());
                    ensure!(
                        short.is_none(),
                        "the ISR of {} on the {side:?} stays {:?}",
                        topic.name,
                        short.map(|p| &p.isr)
                    );
                }
            }
            Ok(())
        })
    }

    /// Returns a partition that has a reason to fail and whether it is recoverable, or `None` if all have caught up.
    pub fn failed_or_caught_up(&mut self) -> Verdict<Option<(TopicPartition, bool)>> {
        let report = self.report(Destination);
        for partition @ (topic, number) in self.partitions(Source) {
            let copy = report.topics.get(topic).and_then(|topic| topic.partitions.get(&number));
            let copy = copy.ok_or_else(|| {
                format!("{partition:?} has no copy: {:?} {:?}", report.problems, report.topic_problems)
            })?;
            let source = self.leader_log(Source, partition)?.offsets;
            let is_overtaken = copy.is_recoverable && source.start > copy.log_end.0;
            if copy.state == PartitionState::Failed && (self.has_source_loss || is_overtaken) {
                return Ok(Some((partition, copy.is_recoverable)));
            }
            let is_level = copy.high_watermark.0 == source.end && copy.log_start.0 >= source.start;
            ensure!(is_level && copy.lag() == Some(0), "the copy of {partition:?} does not reach {source:?}: {copy:?}");
        }
        Ok(None)
    }
}
