use protocol::records::{Batch, BatchBuilder, BatchSpec, Scratch};
use protocol::{NodeId, Offset};

use super::*;

/// The offset, key and value of each record. An empty value is a tombstone, and an empty key is none.
type Records = Vec<(i64, String, String)>;

/// Each word is `key=value` at the next offset, or `-` for a gap.
fn log(text: &str) -> Records {
    let record = |(offset, word): (usize, &str)| word.split_once('=').map(|(k, v)| (offset as i64, k.into(), v.into()));
    text.split(' ').enumerate().filter_map(record).collect()
}

/// A digest has at most two batches, and passes through the codec.
fn digest(records: &Records, query: DigestQuery, end: i64, was_cleaned: bool) -> Digest {
    let mut builder = DigestBuilder::new(query, Offset(0), Offset(end));
    let rest: Vec<_> = records.iter().filter(|(offset, ..)| *offset >= query.from.0).collect();
    for (offset, key, value) in rest.iter().take(2) {
        let mut batch = BatchBuilder::new(BatchSpec { base_offset: Offset(*offset), ..Default::default() });
        let [key, value] = [key, value].map(|text| Some(text.as_bytes()).filter(|bytes| !bytes.is_empty()));
        batch.append(0, key, value, &[]);
        builder.add(&Batch::parse(&batch.build()).expect("a batch"), &mut Scratch::default()).expect("intact");
    }
    if rest.len() < 2 {
        builder.skip_to(Offset(end));
    }
    Digest::decode_response(&Digest::encode_response(&Ok(Digest { was_cleaned, ..builder.finish() }))).expect("decodes")
}

#[derive(Clone, Copy, PartialEq)]
enum Compaction {
    Never,
    /// The policy is `delete`, and broker 2 has a cleaner offset.
    Earlier,
    Enabled,
}

/// `logs` returns the replicas as they are at the time of a query with this number.
fn compare_changing(
    compaction: Compaction,
    until: i64,
    keys_max: usize,
    logs: impl Fn(usize) -> Vec<Records>,
) -> Vec<String> {
    let is_compacted = compaction == Compaction::Enabled;
    let brokers = (1..=logs(0).len() as i32).map(NodeId).collect();
    let mut comparison =
        Comparison::new(ComparisonPlan { brokers, offsets: Offset(0)..Offset(until), is_compacted, keys_max });
    let mut number = 0;
    while let Some((broker, query)) = comparison.next_query() {
        let logs = logs(number);
        let end = logs.iter().flatten().map(|(offset, ..)| offset + 1).fold(until, i64::max);
        let digest =
            digest(&logs[broker.0 as usize - 1], query, end, compaction == Compaction::Earlier && broker == NodeId(2));
        assert!(digest.answers(&query));
        comparison.on_digest(digest);
        comparison.advance();
        number += 1;
    }
    let mut report = comparison.into_report();
    report.rule_out_compaction();
    report.differences.iter().map(ToString::to_string).collect()
}

/// The result must not depend on how many keys fit into memory.
fn compare(compaction: Compaction, logs: &[&str]) -> Vec<String> {
    let until = logs[0].split(' ').count() as i64;
    let run = |keys_max| compare_changing(compaction, until, keys_max, |_| logs.iter().map(|text| log(text)).collect());
    assert_eq!(run(1_000), run(2 * logs.len()));
    run(1_000)
}

#[test]
fn a_plain_log_names_missing_and_foreign_batches() {
    let whole = "=a =b =c =d =e";
    assert_eq!(
        compare(Compaction::Never, &["=a =b =c =d =x", "=a - - =d =e", whole]),
        [
            "broker 2 lacks offsets 1 to 2, which brokers 1 and 3 have",
            "broker 1 has other committed records than brokers 2 and 3 at offset 4"
        ]
    );
    assert!(compare(Compaction::Never, &[whole, whole]).is_empty());
}

#[test]
fn earlier_compaction_explains_a_gap_only_if_it_has_removed_everything_that_it_could() {
    let whole = "a=1 a=2 a=3 a=4 a=5";
    assert!(compare(Compaction::Earlier, &[whole, "- - - a=4 a=5"]).is_empty());
    assert_eq!(
        compare(Compaction::Earlier, &[whole, "a=1 a=2 - a=4 a=5"]),
        ["broker 2 lacks offset 2, which broker 1 has"]
    );
}

#[test]
fn compaction_explains_a_gap_only_if_a_cleaner_has_run() {
    let logs = ["a=1 b=1 c=1 b=2 c=2", "a=1 - - b=2 c=2"];
    assert_eq!(compare(Compaction::Never, &logs), ["broker 2 lacks offsets 1 to 2, which broker 1 has"]);
    assert!(compare(Compaction::Earlier, &logs).is_empty());
}

#[test]
fn an_expired_tombstone_is_no_difference_when_its_key_is_written_again() {
    let whole = "a=1 b=1 b= c=1 a=2 b=2";
    assert!(compare(Compaction::Earlier, &[whole, "a=1 - - c=1 a=2 b=2"]).is_empty());
    assert_eq!(
        compare(Compaction::Earlier, &["b=1 b=2 b= b=3", "b=1 b=2 - b=3"]),
        ["broker 2 lacks offset 2, which broker 1 has"]
    );
}

#[test]
fn a_compacted_log_is_judged_by_the_last_value_of_each_key() {
    let whole = "a=1 b=1 c=1 a=2 b= d=1 e=1 f=1";
    assert!(
        compare(Compaction::Enabled, &[whole, "- - c=1 a=2 b= d=1 e=1 f=1", "- - c=1 a=2 - d=1 e=1 f=1"]).is_empty()
    );
    assert_eq!(
        compare(Compaction::Enabled, &[whole, "a=1 b=1 c=1 - - - e=1 f=1"]),
        [
            "broker 2 lacks the last value of 2 keys, which broker 1 has at offsets 3 to 5",
            "broker 2 still has 1 key that broker 1 has deleted at offset 4"
        ]
    );
}

#[test]
fn traffic_and_cleaners_during_the_comparison_cause_no_difference() {
    let stages = [
        "a=1 b=1 c=1 d=1 b= e=1",
        "a=1 b=1 c=1 d=1 b= e=1 a=2 d=",
        "- - c=1 - b= e=1 a=2 d=",
        "- - c=1 - - e=1 - - a=3",
    ];
    // Each replica passes through the stages at its own times. Appends are committed, so both have them.
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..2_000 {
        let (append, second_append) = (random.usize(..4), random.usize(4..12));
        let cleanings = [(); 2].map(|()| (append + random.usize(..12), second_append + random.usize(..12)));
        let logs = |now: usize| {
            let replica = |(first, second): &(usize, usize)| {
                let stage = [append, *first, *second.max(first)].iter().filter(|at| now >= **at).count();
                let mut records = log(stages[stage]);
                records.extend((stage < 3 && now >= second_append).then(|| (8, "a".to_owned(), "3".to_owned())));
                records
            };
            cleanings.iter().map(replica).collect()
        };
        assert_eq!(
            compare_changing(Compaction::Enabled, 6, 100, logs),
            [""; 0],
            "{append} {second_append} {cleanings:?}"
        );
    }
}

#[test]
fn a_response_is_bounded_and_checked_against_its_query() {
    let query = DigestQuery { granularity: Granularity::Record, from: Offset(0), until: Offset(2) };
    let digest = digest(&log("a=1 b=1"), query, 2, false);
    assert!(
        !digest.answers(&DigestQuery { from: Offset(1), ..query })
            && !digest.answers(&DigestQuery { until: Offset(1), ..query })
    );
    let mut bytes = Digest::encode_response(&Ok(digest));
    bytes[33] = 0x7f;
    assert_eq!(Digest::decode_response(&bytes), Err(DigestRefusal::Unsupported));
}

#[test]
fn headers_count_towards_the_size_of_a_digest() {
    let query = DigestQuery { granularity: Granularity::Record, from: Offset(0), until: Offset(9) };
    let (mut builder, mut batch) =
        (DigestBuilder::new(query, Offset(0), Offset(9)), BatchBuilder::new(BatchSpec::default()));
    batch.append(0, Some(b"k"), None, &[(b"h", Some(&vec![0; digest::UNPACKED_BYTES_MAX]))]);
    builder.add(&Batch::parse(&batch.build()).expect("a batch"), &mut Scratch::default()).expect("intact");
    assert!(builder.is_full());
}
