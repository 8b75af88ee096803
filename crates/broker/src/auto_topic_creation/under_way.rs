//! The topics that the controller is creating, with a limit for each client.

use std::collections::BTreeMap;

use metadata::is_system_topic;
use protocol::messages::create_topics_request::CreatableTopic;

use crate::client_key::ClientKey;
use crate::memory::Holdings;

/// A small topic has a weight of 1. The last topic may exceed a limit, and internal topics are exempt.
const CLIENT_WEIGHT_MAX: usize = 500;
const WEIGHT_MAX: usize = 10 * CLIENT_WEIGHT_MAX;

#[derive(Default)]
pub(super) struct CreationsUnderWay {
    topics: BTreeMap<String, (ClientKey, usize)>,
    weights: Holdings,
}

impl CreationsUnderWay {
    /// Returns false if the topic is already under way or has to wait for the client's next attempt.
    pub fn begin(&mut self, client: ClientKey, topic: &CreatableTopic<'_>) -> bool {
        let has_room = self.weights.held_by(client) < CLIENT_WEIGHT_MAX && self.weights.total() < WEIGHT_MAX;
        if !(has_room || is_system_topic(&topic.name)) || self.contains(&topic.name) {
            return false;
        }
        let bytes =
            topic.configs.iter().map(|config| 16 + config.name.len() + config.value.as_deref().map_or(0, str::len));
        let weight = 1 + bytes.sum::<usize>() / 256 + usize::try_from(topic.num_partitions).unwrap_or(0) / 20;
        // One topic must not use up the weight of all clients.
        let weight = weight.min(CLIENT_WEIGHT_MAX);
        self.weights.add(client, weight);
        self.topics.insert(topic.name.to_string(), (client, weight));
        true
    }

    pub fn contains(&self, name: &str) -> bool {
        self.topics.contains_key(name)
    }

    pub fn end(&mut self, names: &[String]) {
        for (client, weight) in names.iter().filter_map(|name| self.topics.remove(name)) {
            self.weights.remove(client, weight);
        }
    }

    pub fn check(&self) {
        assert!(self.topics.keys().filter(|name| !is_system_topic(name)).count() <= WEIGHT_MAX);
        assert_eq!(self.topics.values().map(|(_, weight)| weight).sum::<usize>(), self.weights.total());
    }
}

#[cfg(test)]
mod tests {
    use super::super::new_topic;
    use super::*;

    #[test]
    fn one_client_leaves_room_for_the_others() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        for (partitions, bytes, expected) in [(-1, 0, 500), (1, 30_000, 5), (i32::MAX, 0, 1)] {
            let mut creations = CreationsUnderWay::default();
            let topic = |number: i32| new_topic(number.to_string(), partitions, 1, vec![("k", "v".repeat(bytes))]);
            assert_eq!((0..1_000).filter(|number| creations.begin(heavy, &topic(*number))).count(), expected);
            assert_eq!([0, -1].map(|number| creations.begin(light, &topic(number))), [false, true]);
            creations.end(&["0".to_owned()]);
            assert!(creations.begin(heavy, &topic(-2)));
            creations.check();
        }
    }
}
