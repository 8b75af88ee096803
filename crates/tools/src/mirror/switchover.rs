//! Moves the writes from the source to the copies without a loss.
//!
//! The steps are Fence on the source, Stop on the destination, and Reverse on the source. Both clusters' reports show how far a topic
//! has come, so the command keeps no state. A topic is never unfenced once its Stop may have been sent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use metadata::mirror::settings::{BOOTSTRAP_SERVERS, SOURCE_CLUSTER_ID};
use metadata::mirror::{Action, MirrorReport, MirrorSettings, PartitionState, Query, TopicState, try_filter};
use protocol::wire::Uuid;

use super::failover::{await_stop, cuts};
use super::groups::{GroupOffsets, Offsets, require_stable};
use super::output::{grouped, listed, or_unknown, warn};
use super::reverse::{Reversal, await_mirroring, check_grants};
use super::wait::{Interrupt, poll};
use super::{
    Cluster, Scope, is_copy, require_final, require_own_fences, require_state, require_visible, settings, settings_of,
};
use crate::argparse::Parsed;
use crate::client::consumer::{EARLIEST, LATEST};
use crate::moves::counted;
use crate::terminal::Terminal;

/// The writes are stopped once no partition is further behind.
const LAG_MS_MAX: i64 = 500;
/// The logs of a source that cannot be fenced must keep their ends for this long.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The brokers get this long to notice that a reported problem has ended.
const RECHECK_TIME: Duration = Duration::from_secs(5);
/// The steps after Stop cannot be undone, so a short `--timeout` does not apply to them.
const FINISH_TIME: Duration = Duration::from_secs(60);

struct Switchover<'a> {
    destination: &'a mut Cluster,
    source: Cluster,
    scope: &'a Scope,
    can_fence: bool,
    deadline: Instant,
    /// The source's report at the start.
    before: MirrorReport,
    /// The source's topics for which this run has sent a Fence.
    fenced: BTreeSet<Uuid>,
}

pub fn run(
    destination: &mut Cluster,
    parsed: &Parsed,
    scope: &Scope,
    timeout: Duration,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    // This also proves the right to alter the cluster, and that its controller answers.
    destination.mirror().and_then(|_| destination.await_metadata())?;
    let mirror = scope.select(destination.mirror()?)?;
    let mut source = destination.source(&mirror, parsed)?;
    let on_source = |why| format!("on the source, {why}");
    let can_fence = source.is_zwirn().map_err(on_source)?;
    let before = can_fence.then(|| source.await_metadata().and_then(|()| source.report()));
    let before = before.transpose().map_err(on_source)?.unwrap_or_default();
    require_visible(&mirror).and(require_visible(&before).map_err(on_source))?;
    require_own_fences(&before, scope, &destination.id)?;
    let (deadline, fenced) = (Instant::now() + timeout, BTreeSet::new());
    let mut switchover = Switchover { destination, source, scope, can_fence, deadline, before, fenced };
    if parsed.has("cancel") { switchover.cancel(&mirror, terminal) } else { switchover.run(mirror, parsed, terminal) }
}

impl Switchover<'_> {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn was_fenced(&self, topic: &str) -> bool {
        self.before.topics.get(topic).is_some_and(|topic| topic.is_fenced)
    }

    fn run(&mut self, mut mirror: MirrorReport, parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
        let has_copies = mirror.topics.values().any(is_copy);
        let needs_stop = has_copies || self.scope.is_whole() && mirror.is_running;
        // Without fences, only the lack of other work shows that a stopped topic belongs to an interrupted run.
        let is_unfinished = |name: &str| if self.can_fence { self.was_fenced(name) } else { !needs_stop };
        let earlier = mirror.topics.extract_if(.., |name, topic| !is_copy(topic) && !is_unfinished(name));
        let earlier = BTreeSet::from_iter(earlier.map(|(name, _)| name));
        let split = Vec::from_iter(earlier.iter().filter(|name| !self.before.topics.get(*name).is_some_and(is_copy)));
        let split = (self.can_fence && !split.is_empty())
            .then(|| format!("these topics have failed over, so the source needs a failback: {}", listed(split)));
        if mirror.topics.is_empty() && !needs_stop {
            split.map_or(Ok(()), Err)?;
            terminal.row("The switchover is complete already.");
            return Ok(());
        }
        split.into_iter().for_each(|text| warn(terminal, text));
        let reverses = self.can_fence && !parsed.has("no-reverse");
        let reversal = reverses.then(|| self.plan_reversal(&mirror, parsed, terminal)).transpose()?;
        if let Some(reversal) = &reversal {
            // The forward mirror may be about to copy a recent revocation.
            let settings = MirrorSettings::parse(&reversal.settings(&mirror))?;
            self.destination.query(Query { refreshes: true, ..Query::default() })?;
            poll(RECHECK_TIME, || check_grants(&mut self.source, self.destination, &settings))
                .map_err(|why| self.undo(&why))?;
        }
        let mut fenced_at = None;
        if needs_stop {
            let interrupt = Interrupt::on_signals();
            let drained = self.prepare(&interrupt, terminal).and_then(|()| {
                fenced_at =
                    (self.can_fence && !mirror.topics.keys().any(|name| self.was_fenced(name))).then(Instant::now);
                self.drain(&interrupt)
            });
            let drained = drained.map_err(|why| self.undo(&why))?;
            mirror.topics.extend(drained.topics);
        }
        let unfinished = |why| format!("{why}. The switchover is not complete; run the command again");
        self.destination.send(Action::Stop(self.scope.ids(&mirror))).map_err(unfinished)?;
        let mut stopped = await_stop(self.destination, self.scope, &mirror, FINISH_TIME).map_err(unfinished)?;
        stopped.topics.retain(|name, _| !earlier.contains(name));
        let pause = fenced_at.map(|at| format!(" Writes were stopped for {:.2} s.", at.elapsed().as_secs_f64()));
        let topics = counted(stopped.topics.len(), "topic");
        terminal
            .row(format_args!("Switched over: this cluster accepts writes to {topics}.{}", pause.unwrap_or_default()));
        let _ = terminal.out.flush();
        self.check_cuts(&stopped)?;
        match reversal {
            Some(reversal) => {
                reversal.apply(&mut self.source, &stopped).map_err(unfinished)?;
                reversal.warn_if_partial(&stopped, terminal);
                await_mirroring(&mut self.source, &stopped, FINISH_TIME)?;
                terminal.row(format_args!(
                    "The old source mirrors this cluster from {}.",
                    reversal.given[BOOTSTRAP_SERVERS]
                ));
            }
            None if self.can_fence => terminal.row("The old source's topics stay read-only."),
            None => terminal.row("The old source still accepts writes, and nothing copies them."),
        }
        Ok(())
    }

    fn plan_reversal(
        &mut self,
        mirror: &MirrorReport,
        parsed: &Parsed,
        terminal: &mut Terminal<'_>,
    ) -> Result<Reversal, String> {
        let mut given = settings::read(parsed, "reverse-config", &[("reverse-from", BOOTSTRAP_SERVERS)], terminal)?;
        let (id, brokers) = (&self.destination.id, self.destination.client.metadata.brokers.values());
        let visible = Vec::from_iter(brokers.map(|broker| broker.address.to_string())).join(",");
        // A stored login belongs to the listener at the stored address.
        let stored =
            self.before.setting(BOOTSTRAP_SERVERS).filter(|_| self.before.setting(SOURCE_CLUSTER_ID) == Some(id));
        if let Some(stored) = stored.filter(|_| !given.contains_key(BOOTSTRAP_SERVERS)) {
            given.extend([
                (BOOTSTRAP_SERVERS.to_owned(), stored.to_owned()),
                (SOURCE_CLUSTER_ID.to_owned(), id.clone()),
            ]);
        }
        given.entry(BOOTSTRAP_SERVERS.to_owned()).or_insert(visible);
        let advise = |why| {
            format!("the source cannot become the mirror: {why}. See --reverse-from, --reverse-config and --no-reverse")
        };
        if given.contains_key(settings::PROTOCOL) || !settings::has_login(&self.before) {
            let found = settings::probe(&self.source.name, &given, terminal).map_err(advise)?;
            if let Some(other) = found.filter(|found| found.id != *id) {
                return Err(advise(format!("{} belongs to the cluster {}", given[BOOTSTRAP_SERVERS], other.id)));
            }
        }
        given.insert(SOURCE_CLUSTER_ID.to_owned(), id.clone());
        let reversal = Reversal { given, existing: self.before.clone(), is_whole: self.scope.is_whole() };
        reversal.check(&mut self.source, mirror).map_err(advise)?;
        Ok(reversal)
    }

    /// Does all that can be done while producers still write.
    fn prepare(&mut self, interrupt: &Interrupt, terminal: &mut Terminal<'_>) -> Result<(), String> {
        self.destination.query(Query { refreshes: true, ..Query::default() })?;
        let mirror = interrupt.poll(self.time_left().min(RECHECK_TIME), || {
            require_healthy(self.scope.narrow(self.destination.mirror()?))
        })?;
        let groups = GroupOffsets::read(&mut self.source.client, terminal);
        let active = groups.active_on(&mirror);
        if !active.is_empty() {
            let groups = listed(active);
            warn(
                terminal,
                format_args!(
                    "these groups still have members on the source, whose later commits are not copied: {groups}"
                ),
            );
        }
        let mut is_first = true;
        interrupt.poll(self.time_left(), || {
            let result = require_offsets(
                &self.destination.await_round(self.time_left().max(QUIET_TIME), interrupt)?,
                self.scope,
            );
            if let Some(why) = result.as_ref().err().filter(|_| std::mem::take(&mut is_first)) {
                terminal.row(format_args!("The switchover waits, because {why}."));
                let _ = terminal.out.flush();
            }
            result
        })?;
        interrupt.poll(self.time_left(), || {
            match self.copies()?.partitions().find(|(.., p)| p.lag_ms.is_none_or(|ms| ms > LAG_MS_MAX)) {
                Some((name, number, p)) => Err(format!("the lag of {name}-{number} is still {}", or_unknown(p.lag()))),
                None => Ok(()),
            }
        })
    }

    /// Returns the selected copies if they follow the source and have all of its topics and partitions. Each has the source's id.
    fn copies(&mut self) -> Result<MirrorReport, String> {
        let (originals, mut mirror) = (self.source.topics()?, self.scope.narrow(self.destination.mirror()?));
        // Another command has stopped these, so their fences must stay.
        for topic in mirror.topics.values().filter(|topic| !is_copy(topic)) {
            self.fenced.remove(&topic.source_id);
        }
        let selection = settings_of(&mirror)?;
        let uncopied = originals.keys().filter(|name| self.scope.contains(name) && !mirror.topics.contains_key(*name));
        if let Some(name) = try_filter(uncopied, |name| selection.selects_topic(name))?.first() {
            return Err(format!("the source's topic {name} has no copy"));
        }
        mirror.topics.retain(|_, topic| is_copy(topic));
        for (name, topic) in &mut mirror.topics {
            require_state(name, topic, PartitionState::Mirroring)?;
            let original =
                originals.get(name).filter(|original| topic.source_id.is_zero() || original.id == topic.source_id);
            let original = original.ok_or_else(|| format!("the source has deleted {name}, or hides it from you"))?;
            if original.partitions.len() != topic.partitions.len() {
                return Err(format!("{name} has {} on the source", counted(original.partitions.len(), "partition")));
            }
            topic.source_id = original.id;
        }
        Ok(mirror)
    }

    /// Stops the writes, and waits until the copies have all records and the groups' last offsets.
    fn drain(&mut self, interrupt: &Interrupt) -> Result<MirrorReport, String> {
        // A refusal of the first Fence is final, so it is not left to the retries below.
        let mirror = interrupt.poll(self.time_left(), || self.copies())?;
        self.fence(&mirror)?;
        let mirror = interrupt.poll(self.time_left(), || {
            let (mirror, ends) = self.complete_copies()?;
            if !self.can_fence {
                std::thread::sleep(QUIET_TIME);
            }
            self.require_deletions(&mirror)?;
            require_stable(&mut self.source, &mirror, Some(settings_of(&mirror)?.groups))?;
            require_offsets(&self.destination.await_round(self.time_left().max(QUIET_TIME), interrupt)?, self.scope)?;
            let (mirror, later) = self.complete_copies()?;
            if later == ends { require_healthy(mirror) } else { Err("producers still write to the source".to_owned()) }
        });
        let advice = if self.can_fence { "" } else { " (this source cannot stop its producers, so you must)" };
        mirror.map_err(|why| format!("the switchover cannot finish: {why}{advice}"))
    }

    fn fence(&mut self, mirror: &MirrorReport) -> Result<(), String> {
        let open = mirror
            .topics
            .iter()
            .filter(|(name, topic)| !self.was_fenced(name) && !self.fenced.contains(&topic.source_id));
        let ids = Vec::from_iter(open.map(|(_, topic)| topic.source_id));
        if !self.can_fence || ids.is_empty() {
            return Ok(());
        }
        self.fenced.extend(&ids);
        let fences = ids.into_iter().map(|id| (id, self.destination.id.clone())).collect();
        self.source.send(Action::Fence(fences)).map_err(|why| format!("the source does not stop its writes: {why}"))
    }

    /// Returns the copies and their ends if those are the source's.
    fn complete_copies(&mut self) -> Result<(MirrorReport, Offsets), String> {
        let mirror = self.copies()?;
        self.fence(&mirror)?;
        let ends =
            mirror.partitions().map(|(name, number, p)| ((name.to_owned(), number), p.high_watermark.0)).collect();
        require_equal(&self.source_ends(&mirror)?, &ends)?;
        Ok((mirror, ends))
    }

    /// Fails while a copy still serves records that the source has deleted.
    fn require_deletions(&mut self, mirror: &MirrorReport) -> Result<(), String> {
        if !settings_of(mirror)?.copied_settings.follows_log_start() {
            return Ok(());
        }
        let wanted = Vec::from_iter(mirror.partitions().map(|(name, number, _)| ((name.to_owned(), number), EARLIEST)));
        let starts = self.source.client.offsets(&wanted, false);
        for ((key, _), (name, number, copy)) in wanted.iter().zip(mirror.partitions()) {
            let start = starts.get(key).and_then(|found| Some(found.as_ref().ok()?.offset));
            if start.is_none_or(|start| start > copy.log_start.0) {
                return Err(format!(
                    "{name}-{number} starts at {} on the source and at {} here",
                    or_unknown(start),
                    copy.log_start
                ));
            }
        }
        Ok(())
    }

    /// Returns the ends of these topics on the source, unless a write or a transaction is in progress.
    fn source_ends(&mut self, mirror: &MirrorReport) -> Result<Offsets, String> {
        let mut ends = Offsets::new();
        if self.can_fence {
            let report = self.source.report()?;
            require_starts(&report, mirror)?;
            for name in mirror.topics.keys() {
                ends.extend(
                    require_final(name, &report)?.partitions.iter().map(|(n, p)| ((name.clone(), *n), p.log_end.0)),
                );
            }
            return Ok(ends);
        }
        let mut topics = self.source.topics()?;
        topics.retain(|name, _| mirror.topics.contains_key(name));
        let log_ends = self
            .source
            .log_ends(&topics)
            .map_err(|error| format!("the source does not report its log ends: {error}"))?;
        let keys =
            topics.into_iter().flat_map(|(name, topic)| topic.partitions.into_keys().map(move |n| (name.clone(), n)));
        let wanted = Vec::from_iter(keys.map(|key| (key, LATEST)));
        let [latest, stable] = [false, true].map(|read_committed| self.source.client.offsets(&wanted, read_committed));
        for (key @ (name, number), _) in &wanted {
            match [&latest, &stable].map(|found| Some(found.get(key)?.as_ref().ok()?.offset)) {
                // The end is −1 in the message formats 0 and 1.
                [Some(latest), _] if log_ends.get(key).is_none_or(|end| *end > latest) => {
                    return Err(format!("the source has not replicated the end of {name}-{number}"));
                }
                [Some(latest), Some(stable)] if stable >= latest => ends.insert(key.clone(), stable),
                [Some(_), Some(at)] => return Err(format!("a transaction is open in {name}-{number} at offset {at}")),
                _ => return Err(format!("the source does not report the end of {name}-{number}")),
            };
        }
        Ok(ends)
    }

    fn check_cuts(&mut self, stopped: &MirrorReport) -> Result<(), String> {
        let cuts = cuts(stopped).map(|(name, number, cut)| ((name.clone(), number), cut.offset.0)).collect();
        let remedy = if self.can_fence {
            "A failback and a replay deliver them"
        } else {
            "Stop its producers, and send those records again"
        };
        let ends = poll(3 * RECHECK_TIME, || self.source_ends(stopped));
        let ends =
            ends.map_err(|why| format!("the source may have records that this cluster lacks: {why}. {remedy}"))?;
        require_equal(&ends, &cuts)
            .map_err(|why| format!("the source has records that this cluster lacks: {why}. {remedy}"))
    }

    /// Removes this run's fences, and returns the error to print. An earlier run may have sent a Stop, so its fences stay.
    fn undo(&mut self, why: &str) -> String {
        let why = why.trim_end_matches('.');
        let has_fences = |source: &MirrorReport| {
            source.topics.iter().any(|(name, topic)| topic.is_fenced && self.scope.contains(name))
        };
        let unfence = || self.source.unfence(self.fenced.clone(), &self.destination.id);
        let remedy = "Run the command again, or add --cancel";
        match (!self.fenced.is_empty()).then(unfence) {
            Some(Err(error)) => format!("{why}. The source may still refuse writes, because {error}. {remedy}"),
            _ if has_fences(&self.source.report().unwrap_or_else(|_| self.before.clone())) => {
                format!("{why}. The source still refuses writes because of another switchover or a failover. {remedy}")
            }
            _ => format!("{why}. Nothing has changed"),
        }
    }

    fn cancel(&mut self, mirror: &MirrorReport, terminal: &mut Terminal<'_>) -> Result<(), String> {
        let fenced = self.before.topics.iter().filter(|(name, topic)| topic.is_fenced && self.scope.contains(name));
        let (open, switched): (Vec<_>, Vec<_>) =
            fenced.partition(|(name, _)| mirror.topics.get(*name).is_none_or(is_copy));
        if !switched.is_empty() {
            let names = listed(switched.iter().map(|(name, _)| name));
            return Err(format!("this cluster has taken over {names} already; finish the switchover without --cancel"));
        } else if open.is_empty() {
            terminal.row("No switchover is in progress.");
            return Ok(());
        }
        self.source.unfence(open.iter().map(|(_, topic)| topic.id).collect(), &self.destination.id)?;
        terminal.row(format_args!("The source accepts writes to {} again.", counted(open.len(), "topic")));
        Ok(())
    }
}

/// The reverse mirror would delete the source's records below a copy's log start.
fn require_starts(source: &MirrorReport, mirror: &MirrorReport) -> Result<(), String> {
    let follows = settings_of(mirror)?.copied_settings.follows_log_start();
    for (name, number, copy) in mirror.partitions().filter(|(.., p)| follows && p.state == PartitionState::Mirroring) {
        let original = source.topics.get(name).and_then(|topic| topic.partitions.get(&number));
        if let Some(original) = original.filter(|p| p.state == PartitionState::Fenced && p.log_start < copy.log_start) {
            return Err(format!(
                "{name}-{number} starts at {} on the source and at {} here; if those records should be gone, delete them on the source. Otherwise delete the copy to copy it again, or list retention.ms in topic.properties.exclude",
                original.log_start, copy.log_start
            ));
        }
    }
    Ok(())
}

/// A group that kept its older offsets here would read records again.
fn require_offsets(mirror: &MirrorReport, scope: &Scope) -> Result<(), String> {
    let blocked = mirror.active_groups.iter().filter(|(_, topics)| topics.iter().any(|name| scope.contains(name)));
    let groups = Vec::from_iter(blocked.map(|(group, _)| group));
    match groups.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "these groups have members here, so they cannot get the source's later offsets: {}. Stop them, or list them in groups.exclude",
            listed(groups)
        )),
    }
}

/// Refuses a mirror that needs an operator before it can catch up.
fn require_healthy(mirror: MirrorReport) -> Result<MirrorReport, String> {
    require_visible(&mirror)?;
    let paused = mirror.topics.iter().filter(|(_, topic)| topic.state == Some(TopicState::Paused));
    let paused = paused.map(|(name, _)| (name.clone(), "the copying is paused; resume it first".to_owned()));
    let failed = mirror.partitions().filter(|(.., p)| p.problem.is_some() && p.state != PartitionState::Connecting);
    let failed = failed.map(|(name, number, p)| (format!("{name}-{number}"), or_unknown(p.problem.as_ref())));
    let problems =
        [mirror.problems.clone(), grouped(paused.chain(failed).chain(mirror.topic_problems.clone()))].concat();
    if problems.is_empty() { Ok(mirror) } else { Err(problems.join("; ")) }
}

/// Both sides must have the same partitions with the same ends.
pub fn require_equal(source: &Offsets, copy: &Offsets) -> Result<(), String> {
    let keys = BTreeSet::from_iter(source.keys().chain(copy.keys()).filter(|key| source.get(key) != copy.get(key)));
    let lines = keys.iter().map(|key| {
        let [theirs, ours] =
            [source, copy].map(|ends| ends.get(key).map_or("is missing".to_owned(), |end| format!("ends at {end}")));
        format!("{}-{} {theirs} on the source and {ours} here", key.0, key.1)
    });
    if keys.is_empty() { Ok(()) } else { Err(listed(lines)) }
}
