//! `zwirn why` explains what happened to a topic, a broker or a group, from the recordings of all nodes.

use chronicle::{MergedEvent, Recording, Sentence, Subject, explain, merge};
use protocol::json::quoted;

use crate::argparse::{Option_, Parsed, Program, flag, value};
use crate::bootstrap::{self, connect};
use crate::client::{Client, MissingRecording, TopicDescription};
use crate::java::string_hash;
use crate::terminal::{Terminal, timestamp};

pub(crate) const PROGRAM: Program = Program {
    name: "why",
    about: "Explains what happened to a topic, a broker or a group, and why. The newest event comes last. Times are UTC.",
    examples: &["zwirn why orders", "zwirn why orders:7", "zwirn why --broker 2", "zwirn why --group readers --json"],
    options: &[
        bootstrap::SERVER,
        value("bootstrap-controller", "", "Controllers to start from, instead of brokers."),
        value("command-config", "", "Properties file for the client."),
        value("topic", "", "The topic, or topic:partition; the option name may be omitted."),
        value("broker", "", "A node, by its node.id."),
        value("group", "", "A group of consumers."),
        value("last", "", "How many sentences to print, 40 if not given."),
        flag("json", "", "Print one JSON object per sentence, with the events behind it."),
    ],
    commands: &[],
};

const LAST: usize = 40;

/// The result of a query, for the terminal and for the web page.
pub struct Why {
    /// Lines that describe the current state.
    pub now: Vec<String>,
    pub sentences: Vec<Sentence>,
    /// The events that the sentences refer to by index.
    pub seen: Vec<MergedEvent>,
    /// One line for each node whose recording is missing, with the reason.
    pub missing: Vec<String>,
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let args = named(args, &PROGRAM, "--topic");
    let parsed = match PROGRAM.parse(&args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    if parsed.has("bootstrap-server") && parsed.has("bootstrap-controller") {
        let message = "argument --bootstrap-controller: not allowed with argument --bootstrap-server";
        return PROGRAM.refuse(&args, message, terminal);
    }
    match run(&parsed, terminal) {
        Ok(()) => 0,
        Err(message) => {
            terminal.error(message);
            1
        }
    }
}

/// Inserts the option `name` before each positional argument.
pub(crate) fn named(args: &[String], program: &Program, name: &str) -> Vec<String> {
    let takes_value = |arg: &String| {
        let is_it = |option: &Option_| option.kind != crate::argparse::Kind::Flag && arg[2..] == *option.long;
        arg.starts_with("--") && program.options.iter().any(is_it)
    };
    let mut out: Vec<String> = Vec::new();
    let mut is_value = false;
    for arg in args {
        if !is_value && !arg.starts_with('-') {
            out.push(name.to_owned());
        }
        is_value = !is_value && takes_value(arg);
        out.push(arg.clone());
    }
    out
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let last = parsed.number("last")?.unwrap_or(LAST);
    let mut client = connect(parsed)?;
    let why = match (parsed.get("topic"), parsed.number("broker")?, parsed.get("group")) {
        (Some(topic), None, None) => of_topic(&mut client, topic)?,
        (None, Some(broker), None) => ask(&mut client, None, Subject::Broker(broker), Vec::new())?,
        (None, None, Some(group)) => of_group(&mut client, group)?,
        (None, None, None) => ask(&mut client, None, Subject::Everything, Vec::new())?,
        _ => return Err("specify only one of a topic, --broker and --group".to_owned()),
    };
    let earlier = why.sentences.len().saturating_sub(last);
    if parsed.has("json") {
        why.sentences[earlier..].iter().for_each(|sentence| terminal.line(json(sentence, &why.seen)));
        why.missing.iter().for_each(|line| terminal.error(line));
        return Ok(());
    }
    why.now.iter().for_each(|line| terminal.line(line));
    if earlier > 0 {
        terminal.line(format_args!("({earlier} earlier sentences; --last {} shows them)", why.sentences.len()));
    }
    let mut day = String::new();
    for sentence in &why.sentences[earlier..] {
        let stamp = timestamp(sentence.at_ms).replace(',', ".");
        let (date, time) = stamp.split_at(10);
        if date != day {
            terminal.line(format_args!("{date} (UTC)"));
            day = date.to_owned();
        }
        terminal.line(format_args!("{} {}", time.trim(), sentence.text));
    }
    if why.sentences.is_empty() {
        terminal.line("No node has recorded an event about it.");
    }
    why.missing.iter().for_each(|line| terminal.line(line));
    Ok(())
}

/// `topic`, `topic:partition`, or `topic-partition` as logs write it.
pub fn of_topic(client: &mut Client, asked: &str) -> Result<Why, String> {
    let names = client.topic_names().map_err(|error| error.exception())?;
    let split = |at: char| asked.rsplit_once(at).and_then(|(topic, number)| Some((topic, number.parse::<i32>().ok()?)));
    let (topic, partition) = match (names.contains_key(asked), split(':'), split('-')) {
        (true, ..) => (asked, None),
        (false, Some((topic, number)), _) => (topic, Some(number)),
        (false, None, Some((topic, number))) if names.contains_key(topic) => (topic, Some(number)),
        _ => (asked, None),
    };
    let described = match names.contains_key(topic) {
        true => client.describe_by_metadata(&[topic.to_owned()]).map_err(|error| error.exception())?.pop(),
        false => None,
    };
    let now =
        described.as_ref().map_or_else(|| vec![format!("There is no topic {topic} now.")], |d| state(d, partition));
    let in_question =
        described.iter().flat_map(|d| &d.partitions).filter(|p| partition.is_none_or(|n| n == p.partition));
    let replicas = in_question.flat_map(|p| p.replicas.iter().copied()).collect();
    ask(client, Some(topic), Subject::Topic { topic: topic.to_owned(), partition, replicas }, now)
}

/// Describes the current state. Healthy partitions are counted, and the others are listed.
fn state(topic: &TopicDescription, partition: Option<i32>) -> Vec<String> {
    let name = &topic.name;
    let mut out = Vec::new();
    let mut healthy = 0;
    for p in topic.partitions.iter().filter(|p| partition.is_none_or(|number| number == p.partition)) {
        let late: Vec<String> = p.replicas.iter().filter(|id| !p.isr.contains(id)).map(ToString::to_string).collect();
        if late.is_empty() && p.leader >= 0 && partition.is_none() {
            healthy += 1;
            continue;
        }
        let leader = if p.leader < 0 { "has no leader".to_owned() } else { format!("is led by broker {}", p.leader) };
        let sync = match late.is_empty() {
            true => "all replicas are in sync".to_owned(),
            false => format!("out of sync: {}", late.join(", ")),
        };
        out.push(format!("Now {name}-{} {leader}; {sync}.", p.partition));
    }
    if healthy > 0 {
        out.push(format!(
            "Now {healthy} of {} partitions of {name} have all replicas in sync.",
            topic.partitions.len()
        ));
    }
    if out.is_empty() {
        out.push(format!("There is no such partition of {name} now."));
    }
    out
}

pub fn of_group(client: &mut Client, group: &str) -> Result<Why, String> {
    const HOME: &str = "__consumer_offsets";
    let described = client.describe_by_metadata(&[HOME.to_owned()]).ok().and_then(|mut topics| topics.pop());
    let home = described.filter(|topic| !topic.partitions.is_empty()).map(|topic| {
        // `Utils.abs`.
        let hash = (string_hash(group) as i32).checked_abs().unwrap_or(0);
        (HOME.to_owned(), hash % topic.partitions.len() as i32)
    });
    ask(client, Some(HOME), Subject::Group { group: group.to_owned(), home }, Vec::new())
}

/// Fetches the recordings of all nodes. With a `topic`, they include only that topic's partition events.
pub fn ask(client: &mut Client, topic: Option<&str>, about: Subject, now: Vec<String>) -> Result<Why, String> {
    let recordings = client.recordings(topic).map_err(|error| error.exception())?;
    if let (true, Some((_, MissingRecording::Denied))) = (recordings.told.is_empty(), recordings.silent.first()) {
        return Err("Cluster authorization failed: this command needs DESCRIBE on the cluster.".to_owned());
    }
    let missing = recordings.silent.iter().map(|(id, silence)| match silence {
        MissingRecording::Away => format!("Node {id} does not answer, so its own events are missing."),
        MissingRecording::Stranger => format!("Node {id} records no events: it runs Apache Kafka or an older Zwirn."),
        MissingRecording::Denied => format!("Node {id} denied the request: it needs DESCRIBE on the cluster."),
    });
    let missing = missing.collect();
    let seen = merge(recordings.told.into_iter().collect::<Vec<Recording>>());
    Ok(Why { now, sentences: explain(&seen, &about), seen, missing })
}

pub fn json(sentence: &Sentence, seen: &[MergedEvent]) -> String {
    let events = sentence.events.iter().filter_map(|at| seen.get(*at));
    let events: Vec<String> = events
        .map(|seen| format!("{{\"node\":{},\"at_ms\":{},\"event\":{}}}", seen.node, seen.at_ms, seen.event.to_json()))
        .collect();
    let partitions: Vec<String> = sentence
        .partitions
        .iter()
        .map(|(topic, partition)| format!("{{\"topic\":{},\"partition\":{partition}}}", quoted(topic)))
        .collect();
    let time = timestamp(sentence.at_ms).replace(' ', "T").replace(',', ".") + "Z";
    format!(
        "{{\"time\":\"{time}\",\"at_ms\":{},\"text\":{},\"partitions\":[{}],\"events\":[{}]}}",
        sentence.at_ms,
        quoted(&sentence.text),
        partitions.join(","),
        events.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_needs_no_option() {
        let args = |text: &str| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
        let named = |text: &str| named(&args(text), &PROGRAM, "--topic").join(" ");
        assert_eq!(named("orders:7 --bootstrap-server a:1"), "--topic orders:7 --bootstrap-server a:1");
        assert_eq!(named("--bootstrap-server a:1 --json orders"), "--bootstrap-server a:1 --json --topic orders");
        assert_eq!(named("--broker 2"), "--broker 2");
    }
}
