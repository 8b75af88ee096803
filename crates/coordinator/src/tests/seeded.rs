//! Seeded random histories of a consumer group: members join, leave, lag and crash, topics grow, and coordinators fail.
//! A partition never has more than one owner, and every partition has an owner once the group settles.

use std::collections::{BTreeMap, BTreeSet};

use faults::Fault;
use protocol::error::ErrorCode;
use protocol::wire::Uuid;

use super::consumer::Client;
use super::{Harness, harness_with};
use crate::*;

struct History {
    b: Harness,
    rng: fastrand::Rng,
    clients: BTreeMap<String, Client>,
    names: usize,
}

impl History {
    fn check_owners(&self, seed: u64) {
        let mut owners: BTreeMap<(Uuid, i32), &str> = BTreeMap::new();
        for (name, client) in &self.clients {
            for partition in &client.owned {
                let other = owners.insert(*partition, name);
                assert_eq!(other, None, "seed {seed}: {partition:?} is used by {name} too");
            }
        }
    }

    fn step(&mut self) {
        match self.rng.u8(..100) {
            0..6 if self.clients.len() < 8 => {
                self.names += 1;
                let name = format!("m{}", self.names);
                let mut client = Client::new(&name, &["a", "b"]);
                match self.rng.u8(..4) {
                    0 => client.topics.truncate(1),
                    1 => {
                        client.topics.clear();
                        client.regex = Some("[ab]".to_owned());
                    }
                    2 => client.instance = Some(format!("i-{name}")),
                    _ => {}
                }
                self.clients.insert(name, client);
            }
            6..9 => {
                if let Some(name) = self.any() {
                    let client = self.clients.remove(&name).expect("there");
                    let epoch = if client.instance.is_some() && self.rng.bool() { -2 } else { -1 };
                    let request =
                        protocol::messages::ConsumerGroupHeartbeatRequest { member_epoch: epoch, ..client.request() };
                    self.b.send(&request);
                    if epoch == -2 {
                        // The member restarts under a new id.
                        self.names += 1;
                        let name = format!("m{}", self.names);
                        let again = Client { id: name.clone(), epoch: 0, owned: BTreeSet::new(), ..client };
                        self.clients.insert(name, Client { assignment: BTreeSet::new(), ..again });
                    }
                }
            }
            9..11 => {
                // The member crashes. It sends no more heartbeats and stops using its partitions.
                if let Some(name) = self.any() {
                    self.clients.remove(&name);
                }
            }
            11..13 => {
                let topic = self.rng.u8(1..3);
                let partitions = self.b.cluster.topics.get(&Uuid([topic; 16])).expect("put").partitions;
                if partitions < 20 {
                    self.b.cluster.put(topic, if topic == 1 { "a" } else { "b" }, partitions + 1);
                    self.b.shard.on_topics_changed(false, &self.b.cluster);
                }
            }
            13..15 => self.b.fail_over(),
            15..60 => {
                if let Some(name) = self.any() {
                    self.send_heartbeat(&name);
                }
            }
            60..85 => {
                if let Some(client) = self.any().and_then(|name| self.clients.get_mut(&name)) {
                    client.apply_assignment();
                }
            }
            _ => {
                let ms = self.rng.i64(1..600);
                self.b.advance(ms);
            }
        }
    }

    fn any(&mut self) -> Option<String> {
        let at = self.rng.usize(..self.clients.len().max(1));
        self.clients.keys().nth(at).cloned()
    }

    fn send_heartbeat(&mut self, name: &str) {
        let Some(client) = self.clients.get_mut(name) else { return };
        client.sends_full_request |= client.epoch == 0 || self.rng.bool();
        let response = self.b.send(&client.request());
        // The response is lost. The member retries with its old epoch and a full request, so that it gets the full
        // assignment.
        client.sends_full_request = client.epoch > 0 && self.rng.u8(..10) == 0;
        if client.sends_full_request {
            return;
        }
        let code = ErrorCode::from_i16(response.error_code);
        let expected = [
            ErrorCode::None,
            ErrorCode::UnknownMemberId,
            ErrorCode::FencedMemberEpoch,
            ErrorCode::UnreleasedInstanceId,
            ErrorCode::FencedInstanceId,
            ErrorCode::GroupIdNotFound,
        ];
        assert!(expected.contains(&code), "{code:?}: {:?}", response.error_message);
        client.on_response(&response);
        // The member stops processing revoked partitions now, but may report that later.
    }
}

/// Runs one history and panics on a violation. The shard's own assertions may also catch a planted fault.
fn run_history(seed: u64, planted: PlantedGroupFaults) {
    let config = GroupConfig { initial_rebalance_delay_ms: 0, planted, ..GroupConfig::default() };
    let mut b = harness_with(config);
    b.cluster.put(1, "a", 3);
    b.cluster.put(2, "b", 2);
    let mut history = History { b, rng: fastrand::Rng::with_seed(seed), clients: BTreeMap::new(), names: 0 };
    for _ in 0..400 {
        history.step();
        history.check_owners(seed);
    }
    // The faults end. Live members reconcile, and the sessions of crashed members expire.
    for _ in 0..70 {
        history.b.advance(1_500);
        let names: Vec<String> = history.clients.keys().cloned().collect();
        for name in names {
            let client = history.clients.get_mut(&name).expect("there");
            client.sends_full_request |= client.epoch == 0;
            let response = history.b.send(&client.request());
            client.sends_full_request = false;
            client.on_response(&response);
            client.apply_assignment();
            history.check_owners(seed);
        }
    }
    let wanted: BTreeSet<String> = history
        .clients
        .values()
        .flat_map(|c| if c.regex.is_some() { vec!["a".to_owned(), "b".to_owned()] } else { c.topics.clone() })
        .collect();
    let partitions: i32 =
        history.b.cluster.topics.values().filter(|t| wanted.contains(&t.name)).map(|t| t.partitions).sum();
    let used: usize = history.clients.values().map(|client| client.owned.len()).sum();
    assert_eq!(used as i32, partitions, "seed {seed}: partitions without an owner");
    let state = history.b.shard.describe_consumer("g", &history.b.cluster).map(|group| group.group_state.into_owned());
    assert!(history.clients.is_empty() || state.as_deref() == Some("Stable"), "seed {seed}: {state:?}");
}

#[test]
fn a_partition_has_one_owner_at_most_and_one_in_the_end() {
    for seed in 0..100 {
        run_history(seed, PlantedGroupFaults::default());
    }
}

#[test]
fn a_coordinator_that_gives_a_partition_away_too_soon_is_caught() {
    let planted = PlantedGroupFaults { share_partitions: Fault::ON, ..PlantedGroupFaults::default() };
    let caught = (0..20).any(|seed| std::panic::catch_unwind(|| run_history(seed, planted)).is_err());
    assert!(caught, "no seed detected the planted fault");
}
