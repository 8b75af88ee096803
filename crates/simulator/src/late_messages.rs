//! Runs in which single messages between nodes arrive seconds late, while the other connections between the same hosts keep working.
//! A lost packet does that. A response can then follow the metadata that outdate it, and a request can outlive its sender.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use protocol::api::ApiKey;

use crate::faults::Faults;
use crate::plan::{Extra, Plan};
use crate::simulation::{self, FAULTS_MS, RECOVERY_MS};
use crate::world::World;

pub const SEEDS: Range<u64> = 11_000_000..12_000_000;

/// Most timeouts of a run lie between 1.5 and 3 s.
const DELAYS_MS: [Range<i64>; 3] = [20..300, 300..2_000, 2_000..6_000];

/// The requests or the responses of one API on one listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageKind {
    pub port: u16,
    pub api_key: i16,
    pub is_request: bool,
}

/// Delays the next message of some kinds. The run chooses among the kinds that it has seen, so a rare request is late as often as a
/// fetch, and a new API needs no entry here.
#[derive(Default)]
pub struct LateMessages {
    kinds: BTreeSet<MessageKind>,
    delays_ms: BTreeMap<MessageKind, i64>,
    pub is_active: bool,
}

impl LateMessages {
    /// Returns the delay of a message that is sent now.
    pub fn delay_ms(&mut self, kind: MessageKind) -> Option<i64> {
        self.kinds.insert(kind);
        self.delays_ms.remove(&kind).filter(|_| self.is_active)
    }
}

/// Half of the delays hit the messages that decide an ISR, because their faults need two or three delays at once.
fn delay_next_message(world: &mut World) {
    let (late, is_any) = (&mut world.net.late, world.rng.bool());
    let decides_isr =
        |kind: &MessageKind| [ApiKey::Fetch as i16, ApiKey::AlterPartition as i16].contains(&kind.api_key);
    let kinds: Vec<_> = late.kinds.iter().copied().filter(|kind| is_any || decides_isr(kind)).collect();
    let Some(kind) = world.rng.choice(kinds) else { return };
    let range = DELAYS_MS[world.rng.usize(0..DELAYS_MS.len())].clone();
    let ms = world.rng.i64(range);
    late.delays_ms.insert(kind, ms);
    world.note(&format!("the next {kind:?} is {ms} ms late"));
}

/// The other faults are rarer than in an ordinary run, so that the cluster makes progress while messages wait.
pub fn run(world: &mut World, plan: &Plan) {
    let (mut faults, until) = (Faults::new(plan), world.now.mono_ms + FAULTS_MS);
    let steps_for_each_fault = world.rng.u32(8..40);
    world.net.late.is_active = true;
    while world.now.mono_ms < until && world.checkers.violations.is_empty() {
        let pause = world.rng.i64(20..300);
        world.run_until(world.now.mono_ms + pause);
        delay_next_message(world);
        match world.rng.u32(0..steps_for_each_fault) {
            0 => faults.inject(world),
            1..=4 => {
                world.check_disks();
                faults.heal_some(world);
            }
            _ => {}
        }
    }
    if world.checkers.violations.is_empty() {
        world.net.end_delays();
        faults.heal(world);
        // A transactional loop is slower than the producers, and the rare faults let those get further ahead.
        simulation::recover(world, if plan.extra == Extra::Loop { 2 * RECOVERY_MS } else { RECOVERY_MS });
    }
}
