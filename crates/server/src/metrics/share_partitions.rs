//! The rows of the beans that describe share partitions.

use broker::{ShareGroupMetrics, SharePartitionStatus, ShareStatus};

use super::Facts;
use super::beans::{Number, PARTITIONS_MAX, Rows, Value};

fn status(facts: &Facts) -> impl Iterator<Item = &ShareStatus> {
    facts.node.broker.iter().map(|broker| &broker.shares)
}

impl<'a> Rows<'a> {
    pub(super) fn acknowledgements(&mut self, facts: &'a Facts) {
        for (kind, count) in
            ["Accept", "Release", "Reject", "Renew"].into_iter().zip(status(facts).flat_map(|s| s.acknowledged))
        {
            self.0.push((vec![("ackType", kind.into())], Value::Number(count.number())));
        }
    }

    pub(super) fn share_load_times(&mut self, facts: &'a Facts) {
        self.0.extend(status(facts).map(|shares| (Vec::new(), Value::Recent(&shares.load_ms))));
    }

    pub(super) fn share_groups(&mut self, facts: &'a Facts, value: fn(&'a ShareGroupMetrics) -> Value<'a>) {
        let groups = status(facts).flat_map(|shares| &shares.groups);
        self.0.extend(groups.map(|(name, group)| (vec![("group", (&**name).into())], value(group))));
    }

    pub(super) fn share_partitions(&mut self, facts: &'a Facts, value: fn(&'a SharePartitionStatus) -> Value<'a>) {
        for one in status(facts).flat_map(|shares| &shares.partitions).take(PARTITIONS_MAX) {
            let (group, topic) = (("group", (&*one.group).into()), ("topic", one.topic.as_str().into()));
            self.0.push((vec![group, topic, ("partition", one.partition.to_string().into())], value(one)));
        }
    }
}
