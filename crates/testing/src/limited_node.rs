//! A node with the lowest limits, for the checks that send it the most expensive requests of every API.

use std::collections::VecDeque;

use extremes::Extreme;
use metadata::config::NodeConfig;
use protocol::header::decode_response;
use protocol::messages::CreateTopicsRequest;
use protocol::wire::Uuid;
use storage::mem::MemDisk;

use crate::Cluster;

/// A node with the state that makes answers large.
pub struct LimitedNode {
    world: Cluster,
    topic: Uuid,
}

impl LimitedNode {
    /// The lowest value of `zwirn.request.max.elements`.
    pub const ELEMENTS_MAX: usize = 10_000;

    /// A client that may act as a node could stop the cluster with small requests, so its large ones are left out.
    pub fn requests(has_rights: bool) -> Vec<Extreme> {
        let mut all = extremes::all();
        all.retain(|extreme| extreme.key.on_broker() && !(has_rights && extreme.key.is_cluster_action()));
        all
    }

    /// Without rights, clients have no permission at all.
    pub fn start(has_rights: bool) -> LimitedNode {
        let mut node = LimitedNode { world: Cluster::new(1_795_409_260_000), topic: Uuid::ZERO };
        let disk = MemDisk::new();
        crate::format(&disk, "bGltaXRlZC1ub2RlLWxpbQ", 1, &["/data"]);
        node.world.close_reasons = Some(Vec::new());
        node.world.add(1, disk, config(true));
        node.restart();
        let response = node.send(extremes::create_topic(extremes::TOPIC)).expect("the topic is created");
        node.topic = decode_response::<CreateTopicsRequest<'_>>(&response, 7).expect("a response").1.topics[0].topic_id;
        for frame in [extremes::preparation(), extremes::preparation()].concat() {
            node.send(frame).expect("the node answers");
        }
        if !has_rights {
            node.world.kill(1);
            node.world.members.get_mut(&1).expect("it was added").config = config(false).into();
            node.restart();
        }
        node
    }

    fn restart(&mut self) {
        self.world.start(1);
        self.world.run(15_000);
        assert!(self.world.is_ready(), "the node becomes ready");
    }

    /// Returns `None` if the node closes the connection.
    pub fn send(&mut self, frame: Vec<u8>) -> Option<Vec<u8>> {
        let conn = self.world.connect(1, 0);
        self.world.send_frame(1, conn, frame);
        for _ in 0..1_000 {
            self.world.run(50);
            let response = self.world.answers.get_mut(&conn).and_then(VecDeque::pop_front);
            if response.is_some() || self.world.close_reasons.as_mut().and_then(Vec::pop).is_some() {
                let now = self.world.now;
                self.world.node(1).expect("it runs").closed(conn, now);
                return response;
            }
        }
        panic!("a request gets no response");
    }

    pub fn frame(&self, extreme: &Extreme, elements: usize) -> Vec<u8> {
        extreme.frame(elements, self.topic)
    }
}

fn config(has_rights: bool) -> NodeConfig {
    let text = format!(
        "process.roles=broker,controller\nnode.id=1\nlisteners=PLAINTEXT://host1:9092,CONTROLLER://host1:9093\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters=1@host1:9093\nlog.dirs=/data\n\
         offsets.topic.num.partitions=1\noffsets.topic.replication.factor=1\ntransaction.state.log.num.partitions=1\n\
         transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n\
         share.coordinator.state.topic.num.partitions=1\nshare.coordinator.state.topic.replication.factor=1\n\
         share.coordinator.state.topic.min.isr=1\ngroup.initial.rebalance.delay.ms=0\nauto.create.topics.enable=false\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:{}\n\
         group.streams.initial.rebalance.delay.ms=0\ngroup.streams.assignment.interval.ms=0\n\
         zwirn.scrub.enable=false\nzwirn.memory.max.bytes=0\nzwirn.request.max.elements={}\n",
        if has_rights { "ANONYMOUS" } else { "other" },
        LimitedNode::ELEMENTS_MAX
    );
    NodeConfig::from_text(&text, "limits.properties", &[]).expect("a valid configuration").0
}
