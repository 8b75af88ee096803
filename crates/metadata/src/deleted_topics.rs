//! The ids of the topics that were deleted last. A broker that was down meanwhile deletes their logs, whereas it keeps the log of
//! a topic that the metadata merely lack.
//!
//! Each id is a key of [`ConfigResource::cluster_facts`], and its value is the number of the deletion. Apache Kafka keeps these keys,
//! and its controller adds none.

use protocol::wire::Uuid;

use crate::{ConfigResource, MetadataImage};

const KEY_PREFIX: &str = "zwirn.deleted.topic.";
/// This many take about 600 KB in a snapshot. The logs of earlier deletions become strays.
const DELETED_TOPICS_MAX: usize = 10_000;

/// Whether the topic's deletion is recorded, and no adoption has brought the topic back.
pub fn is_topic_deleted(image: &MetadataImage, topic: Uuid) -> bool {
    !image.topics.contains_key(&topic) && image.config(&ConfigResource::cluster_facts(), &key_of(topic)).is_some()
}

/// Returns the changes of the facts that record these deletions, and that forget the oldest ones.
pub(crate) fn facts_of_deletions(image: &MetadataImage, topics: &[Uuid]) -> Vec<(String, Option<String>)> {
    let facts = image.configs.get(&ConfigResource::cluster_facts()).into_iter().flatten();
    let deletions = facts.filter(|(key, _)| key.starts_with(KEY_PREFIX));
    let mut known: Vec<(u64, &String)> = deletions.map(|(key, number)| (number.parse().unwrap_or(0), key)).collect();
    known.sort_unstable();
    let number = known.last().map_or(0, |(number, _)| number.saturating_add(1));
    let excess = (known.len() + topics.len()).saturating_sub(DELETED_TOPICS_MAX);
    let forgotten = known.into_iter().take(excess).map(|(_, key)| (key.clone(), None));
    forgotten.chain(topics.iter().map(|topic| (key_of(*topic), Some(number.to_string())))).collect()
}

fn key_of(topic: Uuid) -> String {
    format!("{KEY_PREFIX}{topic}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_deletions_are_forgotten() {
        let mut image = MetadataImage::default();
        let ids = Vec::from_iter((0..DELETED_TOPICS_MAX as u128 + 2).rev().map(|n| Uuid((n + 1_000).to_be_bytes())));
        for topics in [&ids[..2], &ids[2..DELETED_TOPICS_MAX], &ids[DELETED_TOPICS_MAX..]] {
            for (key, value) in facts_of_deletions(&image, topics) {
                let facts = image.configs.entry(ConfigResource::cluster_facts()).or_default();
                _ = if let Some(value) = value { facts.insert(key, value) } else { facts.remove(&key) };
            }
        }
        assert_eq!(Vec::from_iter(ids.iter().copied().filter(|id| !is_topic_deleted(&image, *id))), ids[..2]);
    }
}
