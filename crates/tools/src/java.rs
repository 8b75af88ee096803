//! Behaviour of Java's libraries that shows in Kafka's tools: the input that they accept, and the `HashMap` order in which
//! they print some lists.

use serde_json::Value;

/// Splits a list and ignores separators at its end, as `String.split` does. Shell pipelines often leave one there.
pub fn split(text: &str, separator: char) -> std::str::Split<'_, char> {
    text.trim_end_matches(separator).split(separator)
}

/// Parses the first JSON value and ignores the text after it, as Jackson does.
pub fn parse_json(text: &str) -> serde_json::Result<Value> {
    let first = serde_json::Deserializer::from_str(text).into_iter().next();
    // Blank text has no value, and `from_str` supplies the error for that.
    first.unwrap_or_else(|| serde_json::from_str(text))
}

/// `String.hashCode`, over UTF-16 units.
pub fn string_hash(text: &str) -> u32 {
    text.encode_utf16().fold(0u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(u32::from(unit)))
}

/// Spreads the high bits of a hash as `HashMap` does.
fn spread(hash: u32) -> u32 {
    hash ^ (hash >> 16)
}

/// `TopicPartition.hashCode`, spread.
fn partition_hash(topic: &str, partition: i32) -> u32 {
    spread(31u32.wrapping_mul(31u32.wrapping_add(partition as u32)).wrapping_add(string_hash(topic)))
}

/// Sorts into the iteration order of a `HashMap` keyed by partition that grew from its default size.
pub fn partition_order<T>(items: &mut [T], key: impl Fn(&T) -> (&str, i32)) {
    let mut capacity = 16;
    while items.len() * 4 > capacity * 3 {
        capacity *= 2;
    }
    items.sort_by_key(|item| {
        let (topic, partition) = key(item);
        partition_hash(topic, partition) as usize & (capacity - 1)
    });
}

/// Sorts into the iteration order of a `HashMap` filled in the given order. If `sized`, the map was created for that
/// many entries instead of growing from its default size.
pub fn hash_order<T>(items: &mut [T], key: impl Fn(&T) -> &str, sized: bool) {
    hash_order_by(items, |item| string_hash(key(item)), sized);
}

/// Like `hash_order`, for keys that are not strings.
pub fn hash_order_by<T>(items: &mut [T], hash: impl Fn(&T) -> u32, sized: bool) {
    let mut capacity = if sized { items.len().max(1).next_power_of_two() } else { 16 };
    while items.len() * 4 > capacity * 3 {
        capacity *= 2;
    }
    // The sort is stable, so the entries of one bucket keep their insertion order.
    items.sort_by_key(|item| spread(hash(item)) as usize & (capacity - 1));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_order_of_topics() {
        let mut topics = ["t-assigned", "t-one", "t-part"];
        hash_order(&mut topics, |t| t, true);
        assert_eq!(topics, ["t-part", "t-assigned", "t-one"]);
    }

    #[test]
    fn a_recorded_order_of_partitions() {
        let mut partitions = [("t-one", 0), ("t-one", 3)];
        partition_order(&mut partitions, |p| *p);
        assert_eq!(partitions, [("t-one", 3), ("t-one", 0)]);
    }

    #[test]
    fn hashes_are_those_of_java() {
        assert_eq!(string_hash(""), 0);
        assert_eq!(string_hash("a"), 97);
        assert_eq!(string_hash("hello"), 99_162_322);
    }

    #[test]
    fn only_trailing_separators_are_ignored() {
        assert_eq!(split("1,,2,,", ',').collect::<Vec<_>>(), ["1", "", "2"]);
    }

    #[test]
    fn text_may_follow_a_json_document() {
        assert_eq!(parse_json("{\"version\":1}\n\nSave this").unwrap()["version"], 1);
        for wrong in ["", " \n", "{", "Current {}"] {
            assert!(parse_json(wrong).is_err(), "{wrong}");
        }
    }
}
