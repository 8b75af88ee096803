//! A consumer protocol member that subscribes by pattern. Kafka resolves a pattern after it responds, in a separate
//! epoch, so only the member's final partitions are compared.

use std::time::{Duration, Instant};

use super::consumer::assigned;
use super::pair::SIDES;
use super::{Conversation, Fault};
use crate::conversations::codec::Value;
use crate::conversations::conversation::find;

const CLIENT: u64 = 31;
const PATTERNS: [&str; 9] =
    ["l.*", "l[ab]", "la|lc", r"\x{6c}\pL", "(?i)L[^C]", r"[^\PL]{2}", r"l\C", r"\Qlb\E", "l(?=a)"];
const SETTLE_MAX: Duration = Duration::from_secs(30);

/// Kafka would delay a group's next new pattern by ten seconds, so a conversation has only one.
pub fn step(conversation: &mut Conversation<'_>) -> Result<(), Fault> {
    if conversation.clients.insert(CLIENT, 0).is_some() {
        return Ok(());
    }
    let pattern = conversation.choose(&PATTERNS);
    conversation.pair.set_word(&format!("e{CLIENT}"), "0");
    conversation.pair.set_part(&format!("o{CLIENT}"), |_| "[]".to_owned());
    let subscription = format!("RebalanceTimeoutMs:60000 SubscribedTopicRegex:\"{pattern}\" TopicPartitions:[]");
    let body = format!("{{GroupId:{} MemberId:c{CLIENT} MemberEpoch:0 {subscription}}}", conversation.name);
    let answers = conversation.pair.ask_whether(CLIENT, "ConsumerGroupHeartbeat", 1, &body)?;
    if find(&answers[0], "ErrorCode").as_deref() != Some("0") {
        return Ok(());
    }
    for side in SIDES {
        hear(conversation, side, &answers[side]);
    }
    settle(conversation)
}

fn hear(conversation: &mut Conversation<'_>, side: usize, answer: &Value) {
    if let Some(epoch) = find(answer, "MemberEpoch") {
        conversation.pair.set_word_of(side, &format!("e{CLIENT}"), &epoch);
    }
    if let Some(partitions) = assigned(&conversation.pair.named(side, answer)) {
        conversation.pair.set_part_of(side, &format!("o{CLIENT}"), partitions);
    }
}

/// The member sends heartbeats until it has the same partitions on both sides.
fn settle(conversation: &mut Conversation<'_>) -> Result<(), Fault> {
    let started = Instant::now();
    let body = format!(
        "{{GroupId:{} MemberId:c{CLIENT} MemberEpoch:$e{CLIENT} TopicPartitions:@o{CLIENT}}}",
        conversation.name
    );
    loop {
        for side in SIDES {
            let answer =
                conversation.pair.again(side, CLIENT, ("ConsumerGroupHeartbeat", 1), &body).map_err(Fault::Broken)?;
            hear(conversation, side, &answer);
        }
        let owned = SIDES.map(|side| conversation.pair.part(side, &format!("o{CLIENT}")));
        if owned[0] == owned[1] {
            return Ok(());
        }
        if started.elapsed() > SETTLE_MAX {
            return Err(Fault::Differs(format!("    the member has Kafka {:?}, Zwirn {:?}", owned[0], owned[1])));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
