//! Deliberate bugs that test the checkers. Some checker must detect each of them within its number
//! of seeds.

use broker::PlantedFaults;

use crate::drills::Drill;
use crate::plan::{Extra, Plan};

pub struct Mutation {
    pub name: &'static str,
    /// Selects the runs in which the bug is tried.
    selects: fn(&Plan) -> bool,
    /// One of this many selected runs, starting at seed 1, must fail.
    pub seeds: usize,
    pub plant: fn(&mut PlantedFaults),
}

impl Mutation {
    const fn new(name: &'static str, seeds: usize, plant: fn(&mut PlantedFaults)) -> Self {
        Mutation { name, selects: |_| true, seeds, plant }
    }

    const fn of(selects: fn(&Plan) -> bool, name: &'static str, seeds: usize, plant: fn(&mut PlantedFaults)) -> Self {
        Mutation { name, selects, seeds, plant }
    }

    /// The seeds of the runs that should detect the bug.
    pub fn candidate_seeds(&self) -> impl Iterator<Item = u64> {
        let is_wanted = self.selects;
        (1..).filter(move |seed| is_wanted(&Plan::of(*seed))).take(self.seeds)
    }
}

const PLAIN_LOGS: fn(&Plan) -> bool = |plan| plan.has_records && !plan.reassignments && plan.extra == Extra::None;
const TRANSACTIONS: fn(&Plan) -> bool = |plan| plan.extra == Extra::Transactions;
const GROUPS: fn(&Plan) -> bool = |plan| plan.extra == Extra::Groups;
const LOOP: fn(&Plan) -> bool = |plan| plan.extra == Extra::Loop;
const SHARE: fn(&Plan) -> bool = |plan| plan.extra == Extra::Share;

pub const MUTATIONS: &[Mutation] = &[
    Mutation::new("high-watermark-ignores-isr", 20, |m| m.replication.high_watermark_ignores_isr = true),
    Mutation::new("acknowledge-before-replication", 20, |m| m.replication.acknowledge_before_replication = true),
    Mutation::new("truncate-to-high-watermark", 20, |m| m.replication.truncate_to_high_watermark = true),
    Mutation::new("join-isr-without-catching-up", 120, |m| m.replication.join_isr_without_catching_up = true),
    Mutation::new("ignore-divergence", 40, |m| m.replication.ignore_divergence = true),
    Mutation::new("accept-duplicates", 20, |m| m.replication.accept_duplicates = true),
    Mutation::new("ignore-flush-messages", 60, |m| m.ignore_flush_messages = true),
    Mutation::of(PLAIN_LOGS, "scrub-ignores-epochs", 30, |m| m.scrub_ignores_epochs = true),
    Mutation::of(PLAIN_LOGS, "serve-damaged-ranges", 30, |m| m.serve_damaged_ranges = true),
    Mutation::new("write-under-lock", 1, |m| m.write_under_lock = true),
    Mutation::new("vote-not-persisted", 200, |m| m.raft.vote_not_persisted = true),
    Mutation::new("vote-ignores-log", 40, |m| m.raft.vote_ignores_log = true),
    Mutation::new("ack-before-flush", 400, |m| m.raft.ack_before_flush = true),
    Mutation::new("commit-without-majority", 40, |m| m.raft.commit_without_majority = true),
    Mutation::of(TRANSACTIONS, "read-open-transactions", 10, |m| m.replication.read_open_transactions = true),
    Mutation::of(TRANSACTIONS, "answer-ends-early", 100, |m| m.transactions.answer_ends_early = true),
    Mutation::of(TRANSACTIONS, "complete-without-markers", 20, |m| {
        m.transactions.complete_without_markers = true;
    }),
    Mutation::of(TRANSACTIONS, "accept-fenced-producers", 20, |m| m.transactions.accept_fenced_producers = true),
    Mutation::of(TRANSACTIONS, "forget-prepared", 40, |m| m.transactions.forget_prepared = true),
    Mutation::of(GROUPS, "share-partitions", 20, |m| m.groups.share_partitions = true),
    Mutation::of(GROUPS, "answer-commits-early", 40, |m| m.groups.answer_commits_early = true),
    Mutation::of(Plan::has_streams, "share-tasks", 12, |m| m.groups.share_tasks = true),
    Mutation::of(GROUPS, "load-to-high-watermark", 40, |m| m.runtime.load_to_high_watermark = true),
    Mutation::of(LOOP, "lose-transactional-offsets", 20, |m| m.groups.lose_transactional_offsets = true),
    Mutation::of(LOOP, "tell-unstable-offsets", 40, |m| m.groups.return_unstable_offsets = true),
    Mutation::of(SHARE, "expire-locks-early", 10, |m| m.share_partitions.expire_locks_early = true),
    Mutation::of(SHARE, "skip-stored-gaps", 20, |m| m.share_partitions.skip_stored_gaps = true),
    Mutation::of(SHARE, "skip-dead-letters", 5, |m| m.share_partitions.skip_dead_letters = true),
    Mutation::of(SHARE, "skip-share-updates", 20, |m| m.share_state.skip_updates = true),
    Mutation::of(SHARE, "prune-live-snapshots", 10, |m| m.share_state.prune_live_snapshots = true),
    Mutation::of(Plan::replaces_brokers, "replace-after-return", 24, |m| m.replacement.keep_timer = true),
    Mutation::of(Plan::replaces_brokers, "replace-many-brokers", 8, |m| m.replacement.ignore_max_brokers = true),
    Mutation::of(Plan::has_authorizer, "written-is-heard", 20, |m| m.raft.written_counts_as_known = true),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::Freeze),
        "keep-sick-leaders",
        5,
        |m| {
            m.evacuation.keep_sick_leaders = true;
        },
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::TwoFreeze),
        "trust-any-witness",
        20,
        |m| {
            m.evacuation.trust_any_witness = true;
        },
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::SecondFreeze),
        "evict-below-minimum",
        5,
        |m| {
            m.evacuation.ignore_isr_minimum = true;
        },
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::FlappingCut),
        "return-at-once",
        5,
        |m| m.evacuation.skip_hold = true,
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::AllFreeze),
        "accuse-after-own-stall",
        20,
        |m| {
            m.health.ignore_own_stall = true;
        },
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::AllDisksSlow),
        "accuse-equally-slow-disk",
        10,
        |m| {
            m.health.ignore_own_disk = true;
        },
    ),
    Mutation::of(
        |plan| plan.drill() == Some(Drill::Isolate),
        "keep-clients-waiting",
        10,
        |m| {
            m.health.keep_clients_waiting = true;
        },
    ),
];

pub fn find(name: &str) -> Option<&'static Mutation> {
    MUTATIONS.iter().find(|mutation| mutation.name == name)
}
