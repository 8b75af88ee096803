//! Places new replicas (`StripedReplicaPlacer`). It stripes them across racks and then across the brokers of each rack,
//! from random starting points. Leaders are always unfenced. A follower is placed on a fenced broker only if its rack
//! has no other.

use protocol::NodeId;

use crate::image::MetadataImage;

/// A broker that may hold new replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsableBroker {
    pub id: NodeId,
    pub rack: Option<String>,
    pub fenced: bool,
}

pub struct Placer {
    /// The racks start out sorted by name. Brokers without a rack form one rack.
    racks: Vec<Rack>,
    brokers: usize,
    unfenced: usize,
    /// How many partitions were placed since the lists were last shuffled.
    round: usize,
    /// The rack that the next partition starts at.
    start: usize,
}

struct Rack {
    name: Option<String>,
    fenced: Stripe,
    unfenced: Stripe,
}

/// A ring of brokers. Each round starts one position further.
#[derive(Default)]
struct Stripe {
    brokers: Vec<NodeId>,
    used: usize,
    start: usize,
    round: usize,
}

impl Stripe {
    fn begin(&mut self, rng: &mut fastrand::Rng) {
        self.brokers.sort_unstable();
        self.start = if self.brokers.is_empty() { 0 } else { rng.usize(..self.brokers.len()) };
    }

    /// The next broker that this round has not used, if there is one.
    fn next(&mut self, round: usize) -> Option<NodeId> {
        if self.brokers.is_empty() {
            return None;
        }
        if self.round != round {
            self.round = round;
            self.used = 0;
            self.start = (self.start + 1) % self.brokers.len();
        }
        if self.used >= self.brokers.len() {
            return None;
        }
        let broker = self.brokers[(self.start + self.used) % self.brokers.len()];
        self.used += 1;
        Some(broker)
    }
}

impl Placer {
    pub fn new(usable: Vec<UsableBroker>, rng: &mut fastrand::Rng) -> Self {
        let mut racks: Vec<Rack> = Vec::new();
        let brokers = usable.len();
        let unfenced = usable.iter().filter(|b| !b.fenced).count();
        for broker in usable {
            let at = racks.iter().position(|r| r.name == broker.rack).unwrap_or_else(|| {
                let rack = Rack { name: broker.rack.clone(), fenced: Stripe::default(), unfenced: Stripe::default() };
                racks.push(rack);
                racks.len() - 1
            });
            let stripe = if broker.fenced { &mut racks[at].fenced } else { &mut racks[at].unfenced };
            stripe.brokers.push(broker.id);
        }
        racks.sort_by(|a, b| a.name.cmp(&b.name));
        for rack in &mut racks {
            rack.fenced.begin(rng);
            rack.unfenced.begin(rng);
        }
        let start = if racks.is_empty() { 0 } else { rng.usize(..racks.len()) };
        Self { racks, brokers, unfenced, round: 0, start }
    }

    /// Returns the reason why no partition can be placed. The text matches Kafka's because tools print it.
    pub fn refusal(&self, replication_factor: i32) -> Option<String> {
        if replication_factor <= 0 {
            return Some(format!(
                "Invalid replication factor {replication_factor}: the replication factor must be positive."
            ));
        }
        if self.unfenced == 0 {
            return Some("All brokers are currently fenced, or have all their log directories cordoned.".to_owned());
        }
        (replication_factor as usize > self.brokers).then(|| {
            format!(
                "The target replication factor of {replication_factor} cannot be reached because only {} broker(s) \
                 are registered or some brokers have all their log directories cordoned.",
                self.brokers
            )
        })
    }

    /// Returns the replicas of the next partition, preferred leader first. [`Placer::refusal`] must have returned
    /// `None`.
    pub fn place(&mut self, replication_factor: usize, rng: &mut fastrand::Rng) -> Vec<NodeId> {
        assert!(replication_factor >= 1 && replication_factor <= self.brokers && self.unfenced > 0);
        // The assignments would repeat after as many partitions as there are unfenced brokers. With a single broker
        // there is nothing to shuffle, and the round number must keep growing so that its stripe resets.
        if self.round == self.unfenced && self.unfenced > 1 {
            self.shuffle(rng);
            self.round = 0;
        }
        let racks = self.racks.len();
        let first = (0..racks).map(|i| (self.start + i) % racks);
        let round = self.round;
        let (mut leader_rack, leader) = first
            .filter_map(|i| self.racks[i].unfenced.next(round).map(|broker| (Some(i), broker)))
            .next()
            .expect("an unfenced broker exists and each round begins with a fresh stripe");
        let mut replicas = vec![leader];
        let mut at = self.start;
        while replicas.len() < replication_factor {
            // The leader's rack is skipped once, because it already has a replica.
            if leader_rack == Some(at) {
                leader_rack = None;
            } else {
                let rack = &mut self.racks[at];
                replicas.extend(rack.unfenced.next(round).or_else(|| rack.fenced.next(round)));
            }
            at = (at + 1) % racks;
        }
        self.round += 1;
        self.start = (self.start + 1) % racks;
        replicas
    }

    fn shuffle(&mut self, rng: &mut fastrand::Rng) {
        rng.shuffle(&mut self.racks);
        for rack in &mut self.racks {
            for stripe in [&mut rack.fenced, &mut rack.unfenced] {
                rng.shuffle(&mut stripe.brokers);
                // Rounds restart at 0, so a stripe that was last used in the previous round 0 must not count as
                // exhausted.
                stripe.round = usize::MAX;
            }
        }
    }
}

pub(super) fn has_uncordoned_dir(broker: &crate::image::BrokerRegistration) -> bool {
    match &broker.cordoned_log_dirs {
        Some(cordoned) if !broker.log_dirs.is_empty() => broker.log_dirs.iter().any(|dir| !cordoned.contains(dir)),
        _ => true,
    }
}

/// Returns the brokers that may take new replicas. They are not shutting down and have a directory that is not cordoned
/// (KIP-1066).
pub(super) fn usable_brokers(image: &MetadataImage, is_shutting_down: impl Fn(NodeId) -> bool) -> Vec<UsableBroker> {
    let usable = image.brokers.values().filter(|b| !is_shutting_down(b.id) && has_uncordoned_dir(b));
    usable.map(|b| UsableBroker { id: b.id, rack: b.rack.clone(), fenced: b.fenced }).collect()
}
