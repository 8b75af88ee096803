//! Tests of the automatic replacement of absent brokers.

use protocol::messages::BrokerRegistrationRequest;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, PartitionKey};

use super::tests::{Cluster, ids, settings_with};
use super::{CapacityReport, Controller, ReplacementNotice};
use crate::planner::{Obstacle, Room};

impl Cluster {
    /// Five brokers, and a topic `t` on the first three. The delay is a minute.
    fn with_replacement() -> Cluster {
        let mut cluster = Cluster::new(settings_with(("zwirn.replacement.delay.ms", "60000")));
        for broker in (1..=3).map(NodeId) {
            cluster.start(broker, -1);
        }
        cluster.create("t", 1, 3, &[]);
        for broker in (4..=5).map(NodeId) {
            cluster.start(broker, -1);
        }
        cluster
    }

    /// Runs the rounds of some seconds, and returns their notices.
    fn replace_for(&mut self, seconds: i64) -> Vec<ReplacementNotice> {
        for _ in 0..seconds {
            self.now_ms += 1_000;
            let records = self.controller.replace_absent_brokers(Now { mono_ms: self.now_ms, wall_ms: 0 });
            self.append(records);
        }
        self.controller.take_replacement_notices()
    }

    fn report_capacity(&mut self, broker: i32, room: u64, size: u64) {
        let sizes = vec![(PartitionKey::new(self.committed.topic_ids["t"], 0), size)];
        let report = CapacityReport::new(Room(vec![room]), Vec::new(), sizes);
        self.heartbeat(NodeId(broker), |request| request.unknown_tags = report.add_to(Default::default()));
    }
}

#[test]
fn a_replacement_waits_for_room_and_survives_its_controller() {
    let mut cluster = Cluster::with_replacement();
    cluster.kill(NodeId(3));
    [1, 2, 4, 5].into_iter().for_each(|broker| cluster.report_capacity(broker, 100, 500));
    assert_eq!(cluster.replace_for(60), []);
    let blocked = ReplacementNotice::Blocked {
        broker: NodeId(3),
        obstacle: Obstacle::NoRoom,
        partitions: 1,
        example: "t-0".into(),
    };
    assert_eq!((cluster.replace_for(5), cluster.controller.replacement_status().blocked), (vec![blocked], 1));
    cluster.report_capacity(5, 1_000, 0);
    assert!(matches!(cluster.replace_for(1)[..], [ReplacementNotice::Started { broker: NodeId(3), replicas: 1, .. }]));
    assert_eq!((cluster.partition("t").adding, cluster.partition("t").removing), (ids(&[5]), ids(&[3])));
    let (settings, now) = (cluster.controller.settings().clone(), Now { mono_ms: cluster.now_ms, wall_ms: 0 });
    let (successor, records) = Controller::activate(cluster.committed.clone(), settings, 1, now);
    cluster.controller = successor;
    cluster.append(records);
    cluster.alter_isr("t", &ids(&[1, 2, 5]));
    // The heartbeat shows the new controller that a remaining replica is undamaged.
    cluster.heartbeat(NodeId(5), |_| {});
    assert!(!cluster.partition("t").replicas.contains(&NodeId(3)));
}

#[test]
fn nothing_moves_while_too_many_brokers_are_gone_or_no_replica_is_alive() {
    let mut cluster = Cluster::with_replacement();
    cluster.kill(NodeId(2));
    cluster.kill(NodeId(3));
    assert_eq!(cluster.replace_for(200), [ReplacementNotice::Suspended { gone: ids(&[2, 3]), brokers_max: 1 }]);
    assert!(!cluster.partition("t").is_reassigning());

    let mut cluster = Cluster::new(settings_with(("zwirn.replacement.delay.ms", "0")));
    cluster.start(NodeId(1), -1);
    cluster.create("t", 1, 1, &[]);
    cluster.start(NodeId(2), -1);
    cluster.kill(NodeId(1));
    assert!(matches!(cluster.replace_for(20)[..], [ReplacementNotice::Blocked { obstacle: Obstacle::NoLeader, .. }]));
    assert_eq!(cluster.partition("t").replicas, ids(&[1]));
}

#[test]
fn a_broker_that_returns_lets_the_running_copy_finish() {
    let mut cluster = Cluster::with_replacement();
    cluster.kill(NodeId(3));
    cluster.replace_for(61);
    cluster.start(NodeId(3), cluster.epoch(NodeId(3)));
    assert_eq!(cluster.replace_for(100), [ReplacementNotice::Returned { broker: NodeId(3) }]);
    assert_eq!(cluster.partition("t").removing, ids(&[3]));
}

#[test]
fn a_replica_that_stays_offline_on_a_live_broker_is_recreated_on_the_disk_with_the_most_room() {
    let mut cluster = Cluster::with_replacement();
    let dirs = vec![Uuid([7; 16]), Uuid([8; 16])];
    cluster
        .register(&BrokerRegistrationRequest { log_dirs: dirs.clone(), ..Cluster::registration(NodeId(6), 99, -1) })
        .unwrap();
    let report = CapacityReport::new(Room(vec![100, 200]), dirs.clone(), Vec::new());
    cluster.heartbeat(NodeId(6), |request| request.unknown_tags = report.add_to(Default::default()));
    [4, 5].into_iter().for_each(|broker| cluster.report_capacity(broker, 0, 0));
    cluster.assign_directory(NodeId(3), crate::image::DIRECTORY_LOST);
    cluster.alter_isr("t", &ids(&[1, 2]));
    assert_eq!(cluster.replace_for(60), []);
    assert!(matches!(
        cluster.replace_for(1)[..],
        [ReplacementNotice::HealingStarted { broker: NodeId(3), replicas: 1, .. }]
    ));
    assert_eq!(
        (cluster.partition("t").directory_of(NodeId(6)), cluster.partition("t").removing),
        (Some(dirs[1]), ids(&[3]))
    );
}
