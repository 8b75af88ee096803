//! Deliberate bugs that test the checkers. Each bug names the checker that must report it within its number of seeds. A
//! report of any other checker fails the test, because it would hide that the named one is blind.

use broker::PlantedFaults;
use faults::Fault;

use crate::checkers::Checker;
use crate::drills::Drill;
use crate::late_messages;
use crate::plan::{Extra, Plan};
use crate::share::Pace;
use crate::tiered::{self, Removal};

pub struct Mutation {
    pub name: &'static str,
    /// Selects the runs in which the bug is tried.
    selects: fn(&Plan) -> bool,
    /// One of this many selected runs, starting at `first_seed`, must fail.
    pub seeds: usize,
    first_seed: u64,
    pub plant: fn(&mut PlantedFaults),
    /// The first violation must come from one of these.
    pub checkers: &'static [Checker],
    /// These checkers notice a side effect of the planted code, and are switched off.
    pub ignored: &'static [Checker],
}

impl Mutation {
    const fn new(name: &'static str, seeds: usize, plant: fn(&mut PlantedFaults)) -> Self {
        Mutation { name, selects: |_| true, seeds, first_seed: 1, plant, checkers: &[], ignored: &[] }
    }

    const fn in_runs(self, selects: fn(&Plan) -> bool) -> Self {
        Mutation { selects, ..self }
    }

    const fn starting_at(self, first_seed: u64) -> Self {
        Mutation { first_seed, ..self }
    }

    const fn reported_by(self, checkers: &'static [Checker]) -> Self {
        Mutation { checkers, ..self }
    }

    const fn ignoring(self, ignored: &'static [Checker]) -> Self {
        Mutation { ignored, ..self }
    }

    /// The seeds of the runs that should detect the bug.
    pub fn candidate_seeds(&self) -> impl Iterator<Item = u64> {
        let is_wanted = self.selects;
        (self.first_seed..).filter(move |seed| is_wanted(&Plan::of(*seed))).take(self.seeds)
    }
}

const PLAIN_LOGS: fn(&Plan) -> bool = |plan| plan.has_records && !plan.reassignments && plan.extra == Extra::None;
const TRANSACTIONS: fn(&Plan) -> bool = |plan| plan.extra == Extra::Transactions;
const GROUPS: fn(&Plan) -> bool = |plan| plan.extra == Extra::Groups;
const LOOP: fn(&Plan) -> bool = |plan| plan.extra == Extra::Loop;
const THREADS: fn(&Plan) -> bool = |plan| plan.has_threads() && plan.has_records;
const SHARE: fn(&Plan) -> bool = |plan| plan.extra == Extra::Share;

/// The loss of a committed record shows in the producer's next batch or in a consumer's position, whichever comes first.
const LOST_RECORDS: &[Checker] = &[Checker::Producer, Checker::Consumer];

pub const MUTATIONS: &[Mutation] = &[
    Mutation::new("high-watermark-ignores-isr", 20, |m| m.replication.high_watermark_ignores_isr = Fault::ON)
        .reported_by(LOST_RECORDS),
    // The final check of the logs also misses the records, even in a run whose producers have noticed nothing.
    Mutation::new("acknowledge-before-replication", 20, |m| m.replication.acknowledge_before_replication = Fault::ON)
        .reported_by(&[Checker::Producer])
        .ignoring(&[Checker::Acknowledged]),
    // The planted code also truncates on the request thread, which would end every run before a record is lost.
    Mutation::new("truncate-to-high-watermark", 20, |m| m.replication.truncate_to_high_watermark = Fault::ON)
        .reported_by(LOST_RECORDS)
        .ignoring(&[Checker::Blocking]),
    // The checkers of other workloads notice lost records too, and may come first.
    Mutation::new("join-isr-without-catching-up", 120, |m| m.replication.join_isr_without_catching_up = Fault::ON)
        .in_runs(|plan| plan.extra == Extra::None)
        .reported_by(LOST_RECORDS),
    Mutation::new("shrink-before-metadata", 100, |m| m.replication.shrink_before_metadata = Fault::ON)
        .in_runs(|plan| PLAIN_LOGS(plan) && plan.changes_min_isr())
        .starting_at(late_messages::SEEDS.start)
        .reported_by(&[Checker::Candidates]),
    // The follower never rejoins the ISR. A drill waits for that itself.
    Mutation::new("ignore-divergence", 40, |m| m.replication.ignore_divergence = Fault::ON)
        .reported_by(&[Checker::Drill, Checker::Liveness]),
    Mutation::new("accept-duplicates", 20, |m| m.replication.accept_duplicates = Fault::ON)
        .reported_by(&[Checker::Acknowledged]),
    Mutation::new("ignore-flush-messages", 60, |m| m.ignore_flush_messages = Fault::ON)
        .starting_at(25)
        .reported_by(LOST_RECORDS),
    Mutation::new("scrub-ignores-epochs", 30, |m| m.scrub_ignores_epochs = Fault::ON)
        .in_runs(PLAIN_LOGS)
        .reported_by(&[Checker::Scrub]),
    Mutation::new("serve-damaged-ranges", 30, |m| m.serve_damaged_ranges = Fault::ON)
        .in_runs(PLAIN_LOGS)
        .reported_by(&[Checker::Scrub]),
    Mutation::new("write-under-lock", 1, |m| m.write_under_lock = Fault::ON).reported_by(&[Checker::Blocking]),
    Mutation::new("watch-late", 10, |m| m.watch_late = Fault::ON).in_runs(THREADS).reported_by(&[Checker::Wakeups]),
    Mutation::new("ignore-changes-during-check", 20, |m| m.ignore_changes_during_check = Fault::ON)
        .in_runs(THREADS)
        .reported_by(&[Checker::Wakeups]),
    Mutation::new("forget-changes-during-read", 20, |m| m.forget_changes_during_read = Fault::ON)
        .in_runs(THREADS)
        .reported_by(&[Checker::Wakeups]),
    // About one run in a hundred has a double vote. The planted code also forgets epochs, which can split the metadata without one.
    Mutation::new("vote-not-persisted", 500, |m| m.raft.vote_not_persisted = Fault::ON)
        .starting_at(482)
        .reported_by(&[Checker::Leaders])
        .ignoring(&[Checker::Quorum]),
    // A voter that is asked to truncate committed metadata stops itself, which can end a run before the logs differ.
    Mutation::new("vote-ignores-log", 40, |m| m.raft.vote_ignores_log = Fault::ON)
        .in_runs(|plan| !plan.has_records)
        .reported_by(&[Checker::Quorum])
        .ignoring(&[Checker::Liveness]),
    // A lost partition change lets the next controller give the same leader epoch to another broker.
    Mutation::new("ack-before-flush", 400, |m| m.raft.ack_before_flush = Fault::ON)
        .reported_by(&[Checker::Quorum])
        .ignoring(&[Checker::Liveness, Checker::Leaders]),
    Mutation::new("commit-without-majority", 40, |m| m.raft.commit_without_majority = Fault::ON)
        .reported_by(&[Checker::Quorum]),
    Mutation::new("read-open-transactions", 10, |m| m.replication.read_open_transactions = Fault::ON)
        .in_runs(TRANSACTIONS)
        .reported_by(&[Checker::Transactions]),
    Mutation::new("answer-ends-early", 100, |m| m.transactions.answer_ends_early = Fault::ON)
        .in_runs(TRANSACTIONS)
        .reported_by(&[Checker::Transactions]),
    Mutation::new("complete-without-markers", 20, |m| m.transactions.complete_without_markers = Fault::ON)
        .in_runs(TRANSACTIONS)
        .reported_by(&[Checker::Liveness]),
    Mutation::new("accept-fenced-producers", 20, |m| m.transactions.accept_fenced_producers = Fault::ON)
        .in_runs(TRANSACTIONS)
        .reported_by(&[Checker::Transactions]),
    Mutation::new("forget-prepared", 40, |m| m.transactions.forget_prepared = Fault::ON)
        .in_runs(TRANSACTIONS)
        .reported_by(&[Checker::Liveness]),
    Mutation::new("share-partitions", 20, |m| m.groups.share_partitions = Fault::ON)
        .in_runs(GROUPS)
        .reported_by(&[Checker::Invariant]),
    Mutation::new("answer-commits-early", 40, |m| m.groups.answer_commits_early = Fault::ON)
        .in_runs(GROUPS)
        .reported_by(&[Checker::Groups]),
    Mutation::new("share-tasks", 12, |m| m.groups.share_tasks = Fault::ON)
        .starting_at(7_000_006)
        .in_runs(Plan::has_streams)
        .reported_by(&[Checker::Groups]),
    Mutation::new("load-to-high-watermark", 40, |m| m.runtime.load_to_high_watermark = Fault::ON)
        .in_runs(GROUPS)
        .reported_by(&[Checker::Groups]),
    Mutation::new("lose-transactional-offsets", 20, |m| m.groups.lose_transactional_offsets = Fault::ON)
        .in_runs(LOOP)
        .reported_by(&[Checker::Groups]),
    Mutation::new("tell-unstable-offsets", 40, |m| m.groups.return_unstable_offsets = Fault::ON)
        .starting_at(62)
        .in_runs(LOOP)
        .reported_by(&[Checker::Pipeline]),
    Mutation::new("expire-locks-early", 10, |m| m.share_partitions.expire_locks_early = Fault::ON)
        .in_runs(SHARE)
        .reported_by(&[Checker::Share]),
    Mutation::new("skip-stored-gaps", 20, |m| m.share_partitions.skip_stored_gaps = Fault::ON)
        .in_runs(SHARE)
        .reported_by(&[Checker::Liveness]),
    Mutation::new("skip-dead-letters", 5, |m| m.share_partitions.skip_dead_letters = Fault::ON)
        .in_runs(SHARE)
        .reported_by(&[Checker::Liveness]),
    Mutation::new("pass-over-cold-partitions", 3, |m| m.share_partitions.pass_over_cold_partitions = Fault::ON)
        .in_runs(|plan| plan.backlog_pace() == Some(Pace::Slow))
        .reported_by(&[Checker::Starvation]),
    Mutation::new("skip-share-updates", 20, |m| m.share_state.skip_updates = Fault::ON)
        .in_runs(SHARE)
        .reported_by(&[Checker::Share]),
    Mutation::new("prune-live-snapshots", 10, |m| m.share_state.prune_live_snapshots = Fault::ON)
        .in_runs(SHARE)
        .reported_by(&[Checker::Share]),
    Mutation::new("replace-after-return", 24, |m| m.replacement.keep_timer = Fault::ON)
        .in_runs(Plan::replaces_brokers)
        .reported_by(&[Checker::Replacements]),
    Mutation::new("replace-many-brokers", 8, |m| m.replacement.ignore_max_brokers = Fault::ON)
        .in_runs(Plan::replaces_brokers)
        .reported_by(&[Checker::Replacements]),
    Mutation::new("trust-failed-uploads", 10, |m| m.tiering.trust_failed_uploads = Fault::ON)
        .starting_at(tiered::SEEDS.start)
        .reported_by(&[Checker::RemoteLogs]),
    Mutation::new("delete-other-histories", 10, |m| m.tiering.delete_other_histories = Fault::ON)
        .starting_at(tiered::SEEDS.start)
        .in_runs(|plan| plan.tiered().is_some_and(|scenario| scenario.removal == Removal::UncleanElection))
        .reported_by(&[Checker::RemoteRetention]),
    Mutation::new("written-is-heard", 20, |m| m.raft.written_counts_as_known = Fault::ON)
        .in_runs(Plan::has_authorizer)
        .reported_by(&[Checker::Acls]),
    Mutation::new("keep-sick-leaders", 5, |m| m.evacuation.keep_sick_leaders = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::Freeze))
        .reported_by(&[Checker::Drill]),
    Mutation::new("trust-any-witness", 20, |m| m.evacuation.trust_any_witness = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::TwoFreeze))
        .reported_by(&[Checker::Evacuations]),
    Mutation::new("evict-below-minimum", 5, |m| m.evacuation.ignore_isr_minimum = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::SecondFreeze))
        .reported_by(&[Checker::Evacuations]),
    Mutation::new("return-at-once", 5, |m| m.evacuation.skip_hold = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::FlappingCut))
        .reported_by(&[Checker::Drill]),
    Mutation::new("accuse-after-own-stall", 20, |m| m.health.ignore_own_stall = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::AllFreeze))
        .reported_by(&[Checker::Drill]),
    Mutation::new("accuse-equally-slow-disk", 10, |m| m.health.ignore_own_disk = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::AllDisksSlow))
        .reported_by(&[Checker::Drill]),
    Mutation::new("keep-clients-waiting", 10, |m| m.health.keep_clients_waiting = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::Isolate))
        .reported_by(&[Checker::Drill]),
    Mutation::new("wait-for-frozen-broker", 10, |m| m.health.wait_for_given_up = Fault::ON)
        .in_runs(|plan| plan.drill() == Some(Drill::Freeze))
        .reported_by(&[Checker::Drill]),
];

pub fn find(name: &str) -> Option<&'static Mutation> {
    MUTATIONS.iter().find(|mutation| mutation.name == name)
}
