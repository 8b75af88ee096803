//! Generates requests of three transactional producers that share two ids and fence each other.

use super::{Conversation, Fault};
use crate::conversations::conversation::find;

const OUT: u32 = 0;
const READY: u32 = 1;

const CLIENTS: [u64; 4] = [21, 22, 23, 24];

/// Patterns for the transactional ids, which end with tx10 to tx12.
const PATTERNS: [&str; 7] = ["", ".*", "tx1.", r"\pL+\d+\Q.tx1\E[^0]", "(?i)LIFE.*1[02]", r".*\x{31}1", ".*(?=1)"];

pub fn step(conversation: &mut Conversation<'_>) -> Result<(), Fault> {
    let client = conversation.choose(&CLIENTS);
    let id = format!("{}tx{}", conversation.name, client / 2);
    let who = format!("ProducerId:$p{client} ProducerEpoch:$q{client}");
    let state = conversation.clients.get(&client).copied().unwrap_or(OUT);
    if state == OUT || conversation.random(14) == 0 {
        return begin(conversation, client, &id, state);
    }
    let group = conversation.name.clone();
    match conversation.random(14) {
        0..=2 => {
            let topics = conversation
                .choose(&["[{Name:la Partitions:[0]}]", "[{Name:la Partitions:[1 2]} {Name:lb Partitions:[0]}]"]);
            let version = conversation.choose(&[0, 2, 3]);
            let of = format!(
                "V3AndBelowTransactionalId:{id} V3AndBelowProducerId:$p{client} V3AndBelowProducerEpoch:$q{client}"
            );
            say(conversation, client, "AddPartitionsToTxn", version, &format!("{{{of} V3AndBelowTopics:{topics}}}"))
        }
        3..=4 => {
            let version = conversation.choose(&[0, 3, 4]);
            say(
                conversation,
                client,
                "AddOffsetsToTxn",
                version,
                &format!("{{TransactionalId:{id} {who} GroupId:{group}}}"),
            )
        }
        5..=7 => {
            let (partition, offset, version) =
                (conversation.random(3), conversation.random(1000), conversation.choose(&[0, 3, 4, 5, 6]));
            let topics = format!(
                "[{{Name:la TopicId:#la Partitions:[{{PartitionIndex:{partition} CommittedOffset:{offset}}}]}}]"
            );
            let body = format!("{{TransactionalId:{id} GroupId:{group} {who} Topics:{topics}}}");
            say(conversation, client, "TxnOffsetCommit", version, &body)
        }
        8..=10 => end(conversation, client, &id, &who),
        11 => say(conversation, client, "DescribeTransactions", 0, &format!("{{TransactionalIds:[{id}]}}")),
        12 => {
            let pattern = conversation.choose(&PATTERNS);
            say(conversation, client, "ListTransactions", 2, &format!("{{TransactionalIdPattern:\"{pattern}\"}}"))
        }
        _ => super::groups::look(conversation, client),
    }
}

fn say(conversation: &mut Conversation<'_>, client: u64, api: &str, version: i16, body: &str) -> Result<(), Fault> {
    let answers = conversation.pair.ask(client, api, version, body)?;
    let error = answers.and_then(|answers| find(&answers[0], "ErrorCode")).unwrap_or_default();
    // A fenced producer initializes again.
    if matches!(error.as_str(), "47" | "90" | "49") {
        conversation.clients.insert(client, OUT);
    }
    Ok(())
}

fn begin(conversation: &mut Conversation<'_>, client: u64, id: &str, state: u32) -> Result<(), Fault> {
    let goes_on = state == READY && conversation.random(2) == 0;
    let who = if goes_on { format!("ProducerId:$p{client} ProducerEpoch:$q{client}") } else { String::new() };
    let version = if goes_on { conversation.choose(&[3, 4, 5]) } else { conversation.choose(&[0, 2, 3, 4, 5]) };
    let body = format!("{{TransactionalId:{id} TransactionTimeoutMs:60000 {who}}}");
    let Some(answers) = conversation.pair.ask(client, "InitProducerId", version, &body)? else { return Ok(()) };
    let is_ready = find(&answers[0], "ErrorCode").as_deref() == Some("0");
    if is_ready {
        conversation.pair.set(&format!("p{client}"), &answers, "ProducerId");
        conversation.pair.set(&format!("q{client}"), &answers, "ProducerEpoch");
    }
    conversation.clients.insert(client, if is_ready { READY } else { OUT });
    Ok(())
}

/// Ends a transaction and waits until its partitions have the markers.
fn end(conversation: &mut Conversation<'_>, client: u64, id: &str, who: &str) -> Result<(), Fault> {
    let version = conversation.choose(&[0, 3, 4, 5]);
    let committed = conversation.random(3) > 0;
    let body = format!("{{TransactionalId:{id} {who} Committed:{committed}}}");
    let Some(answers) = conversation.pair.ask(client, "EndTxn", version, &body)? else { return Ok(()) };
    match find(&answers[0], "ErrorCode").as_deref() {
        Some("0") if version >= 5 => {
            conversation.pair.set(&format!("p{client}"), &answers, "ProducerId");
            conversation.pair.set(&format!("q{client}"), &answers, "ProducerEpoch");
        }
        Some("47" | "90" | "49") => {
            conversation.clients.insert(client, OUT);
        }
        _ => {}
    }
    let about = format!("{{TransactionalIds:[{id}]}}");
    conversation.pair.until(client, ("DescribeTransactions", 0), &about, |answer| {
        let state = find(answer, "TransactionStates[0].TransactionState").unwrap_or_default();
        !state.starts_with("Prepare")
    })
}
