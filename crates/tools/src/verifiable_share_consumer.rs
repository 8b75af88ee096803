//! `kafka-verifiable-share-consumer`: a share group member that prints its records and the results of its
//! acknowledgements as JSON lines, so that system tests can verify delivery guarantees.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use protocol::json::quoted;

use crate::argparse::{Parsed, Program, flag, required, value};
use crate::client::share::{AcknowledgeResult, AcknowledgeType, ShareConsumer};
use crate::client::{Client, Resource, Settings};
use crate::java::{self, hash_order};
use crate::props::Props;
use crate::terminal::Terminal;
use crate::verifiable_consumer::record_data;
use crate::verifiable_producer::{event, stop_flag};

const CLASS: &str = "org.apache.kafka.tools.VerifiableShareConsumer";
/// How long one poll waits; bounds how late a signal is noticed.
const POLL: Duration = Duration::from_millis(250);
const TYPES: [(&str, AcknowledgeType); 4] = [
    ("ACCEPT", AcknowledgeType::Accept),
    ("RELEASE", AcknowledgeType::Release),
    ("REJECT", AcknowledgeType::Reject),
    ("RENEW", AcknowledgeType::Renew),
];

pub(crate) const PROGRAM: Program = Program {
    name: "verifiable-share-consumer",
    about: "Consumes a topic as a member of a share group and reports each event as a line of JSON.",
    examples: &["zwirn verifiable-share-consumer --bootstrap-server localhost:9092 --topic t --group-id g \
                 --offset-reset-strategy earliest --max-messages 100"],
    options: &[
        required("bootstrap-server", "", "The brokers to connect to, as host:port separated by commas."),
        required("topic", "", "Topic to read."),
        required("group-id", "", "The share group to join."),
        value(
            "max-messages",
            "",
            "The number of acknowledged records; -1 (default) runs until the process is stopped.",
        ),
        flag("verbose", "", "Report every record."),
        value(
            "acknowledgement-mode",
            "",
            "auto (default) acknowledges with the next fetch; sync and async commit at once.",
        ),
        value(
            "ack-pattern",
            "",
            "A cycle of accept, release, reject and renew, separated by commas, indexed by offset.",
        ),
        value("offset-reset-strategy", "", "Set the group's share.auto.offset.reset to earliest or latest first."),
        value("command-config", "", "Properties file for the consumer."),
    ],
    commands: &[],
};

struct Options {
    topic: String,
    max: Option<u64>,
    verbose: bool,
    commits: bool,
    /// Empty if every record is accepted.
    pattern: Vec<AcknowledgeType>,
    props: Props,
}

/// Kafka's tool ends with an uncaught exception for an unknown name, and with its help for other mistakes.
enum Mistake {
    Uncaught(String),
    Usage(String),
}

impl Options {
    fn of(parsed: &Parsed) -> Result<Options, Mistake> {
        let unknown = |class: &str, name: &str| {
            Mistake::Uncaught(format!("java.lang.IllegalArgumentException: No enum constant {class}.{name}"))
        };
        let max: i64 = parsed.number("max-messages").map_err(Mistake::Usage)?.unwrap_or(-1);
        let commits = match parsed.get("acknowledgement-mode").unwrap_or("auto").to_uppercase().as_str() {
            "AUTO" => false,
            "SYNC" | "ASYNC" => true,
            other => return Err(unknown(&format!("{CLASS}.AcknowledgementMode"), other)),
        };
        let mut pattern = vec![];
        for name in
            parsed.get("ack-pattern").filter(|text| !text.is_empty()).into_iter().flat_map(|t| java::split(t, ','))
        {
            let name = name.trim().to_uppercase();
            let known = TYPES.iter().find(|(known, _)| *known == name);
            pattern.push(known.ok_or_else(|| unknown("org.apache.kafka.clients.consumer.AcknowledgeType", &name))?.1);
        }
        if !pattern.is_empty() && !commits {
            let text = "--ack-pattern requires --acknowledgement-mode to be 'sync' or 'async', not 'auto'";
            return Err(Mistake::Usage(text.to_owned()));
        }
        if !pattern.is_empty() && pattern.iter().all(|kind| *kind == AcknowledgeType::Renew) {
            let text = "--ack-pattern must contain at least one non-RENEW type; a pattern of only 'renew' would \
                        re-deliver every record indefinitely without ever resolving it";
            return Err(Mistake::Usage(text.to_owned()));
        }
        Ok(Options {
            topic: parsed.get("topic").unwrap_or_default().to_owned(),
            max: u64::try_from(max).ok(),
            verbose: parsed.has("verbose"),
            commits,
            pattern,
            props: parsed
                .get("command-config")
                .map_or_else(|| Ok(Props::default()), Props::load)
                .map_err(Mistake::Usage)?,
        })
    }
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    if args.is_empty() {
        let _ = PROGRAM.parse(&["--help".to_owned()], terminal);
        return 0;
    }
    let parsed = match PROGRAM.parse(args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let (bootstrap, group) =
        (parsed.get("bootstrap-server").unwrap_or_default(), parsed.get("group-id").unwrap_or_default());
    let prepared = Options::of(&parsed).and_then(|options| {
        let client_id = options.props.get("client.id").map_or_else(|| format!("consumer-{group}-1"), str::to_owned);
        let consumer = ShareConsumer::new(bootstrap, &client_id, group, &options.topic, &options.props);
        Ok((consumer.map_err(|error| Mistake::Uncaught(error.exception()))?, options))
    });
    let (mut consumer, options) = match prepared {
        Ok(prepared) => prepared,
        Err(Mistake::Usage(text)) => return PROGRAM.refuse(args, &text, terminal),
        Err(Mistake::Uncaught(exception)) => {
            terminal.error(format_args!("Exception in thread \"main\" {exception}"));
            return 1;
        }
    };
    let stop = stop_flag();
    event("startup_complete", "", terminal);
    let mut run = Run { options, acknowledged: 0, renewed: BTreeMap::new() };
    let strategy = parsed.get("offset-reset-strategy").unwrap_or_default().to_lowercase();
    let result = set_reset_strategy(bootstrap, group, &strategy, &run.options.props, terminal)
        .and_then(|()| run.consume(&mut consumer, &stop, terminal));
    if let Err(exception) = result {
        terminal.log("ERROR", "Error during processing, terminating share consumer process: ", CLASS);
        terminal.error(exception);
    }
    let is_requested = stop.load(Ordering::Relaxed);
    if is_requested {
        event("shutdown_requested", "", terminal);
    }
    run.report_results(consumer.close(), terminal);
    event("shutdown_complete", "", terminal);
    if !is_requested {
        // Kafka's tool prints this event on every exit.
        event("shutdown_requested", "", terminal);
    }
    0
}

fn set_reset_strategy(
    bootstrap: &str,
    group: &str,
    strategy: &str,
    props: &Props,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    match strategy {
        "" => return Ok(()),
        "earliest" | "latest" => {}
        _ => return Err(format!("java.lang.IllegalArgumentException: Unknown auto offset reset strategy: {strategy}")),
    }
    let resource = Resource { kind: Resource::GROUP, name: group.to_owned() };
    let setting = ("share.auto.offset.reset".to_owned(), strategy.to_owned());
    Settings::admin(bootstrap, props)
        .and_then(|settings| Client::new(settings).alter_configs(&resource, &[], &[setting]))
        .map_err(|error| format!("java.util.concurrent.ExecutionException: {}", error.exception()))?;
    event("offset_reset_strategy_set", &format!(",\"offsetResetStrategy\":\"{strategy}\""), terminal);
    Ok(())
}

/// A record in the hands of the tool.
struct Delivery {
    /// The position of its acknowledgement in the pattern.
    step: usize,
    /// The fields of its `record_data` event, with `--verbose`.
    data: Option<String>,
}

/// Deliveries by partition and offset.
type Deliveries = BTreeMap<(i32, i64), Delivery>;

struct Run {
    options: Options,
    acknowledged: u64,
    /// The records whose locks were renewed. Kafka's consumer returns them again in the next poll.
    renewed: Deliveries,
}

impl Run {
    fn acknowledgement(&self, step: usize) -> AcknowledgeType {
        step.checked_rem(self.options.pattern.len()).map_or(AcknowledgeType::Accept, |at| self.options.pattern[at])
    }

    fn consume(
        &mut self,
        consumer: &mut ShareConsumer,
        stop: &AtomicBool,
        terminal: &mut Terminal<'_>,
    ) -> Result<(), String> {
        while !stop.load(Ordering::Relaxed) && self.options.max.is_none_or(|max| self.acknowledged < max) {
            let mut deliveries = std::mem::take(&mut self.renewed);
            deliveries.retain(|(partition, offset), delivery| {
                delivery.step += 1;
                consumer.acknowledge(*partition, *offset, self.acknowledgement(delivery.step))
            });
            if deliveries.is_empty() {
                let polled = consumer.poll(POLL, |message| {
                    let (step, data) =
                        (message.record.offset.0 as usize, self.options.verbose.then(|| record_data(message)));
                    deliveries.insert((message.partition, message.record.offset.0), Delivery { step, data });
                    Some(self.acknowledgement(step))
                });
                self.report_results(polled.map_err(|error| error.exception())?, terminal);
            }
            if deliveries.is_empty() {
                continue;
            }
            self.report_records(&deliveries, terminal);
            deliveries.retain(|_, delivery| self.acknowledgement(delivery.step) == AcknowledgeType::Renew);
            self.renewed = deliveries;
            if self.options.commits {
                self.report_results(consumer.commit().map_err(|error| error.exception())?, terminal);
            }
        }
        Ok(())
    }

    fn summary(&self, partition: i32, offsets: &[i64]) -> String {
        let (topic, count) = (quoted(&self.options.topic), offsets.len());
        let offsets: Vec<String> = offsets.iter().map(i64::to_string).collect();
        format!("{{\"topic\":{topic},\"partition\":{partition},\"count\":{count},\"offsets\":[{}]}}", offsets.join(","))
    }

    fn report_records(&self, deliveries: &Deliveries, terminal: &mut Terminal<'_>) {
        let mut partitions: BTreeMap<i32, Vec<i64>> = BTreeMap::new();
        for ((partition, offset), delivery) in deliveries {
            partitions.entry(*partition).or_default().push(*offset);
            delivery.data.iter().for_each(|fields| event("record_data", fields, terminal));
        }
        let summaries: Vec<String> =
            partitions.iter().map(|(partition, offsets)| self.summary(*partition, offsets)).collect();
        let fields = format!(",\"count\":{},\"partitions\":[{}]", deliveries.len(), summaries.join(","));
        event("records_consumed", &fields, terminal);
    }

    fn report_results(&mut self, results: Vec<AcknowledgeResult>, terminal: &mut Terminal<'_>) {
        for AcknowledgeResult { partition, acknowledgements, error } in results {
            let offsets: Vec<i64> = acknowledgements.batches().flat_map(|(first, last, _)| first..=last).collect();
            let (count, summary) = (offsets.len(), self.summary(partition, &offsets));
            let mut fields = format!(",\"count\":{count},\"partitions\":[{summary}],\"success\":{}", error.is_none());
            if let Some(error) = error {
                fields.push_str(&format!(",\"error\":{}", quoted(&error.to_string())));
                self.renewed.retain(|(other, _), _| *other != partition);
            } else {
                self.acknowledged += count as u64;
                let count =
                    |wanted| acknowledgements.batches().filter(move |b| b.2 == wanted).map(|b| b.1 - b.0 + 1).sum();
                let mut counts: Vec<(&str, i64)> = TYPES.map(|(name, kind)| (name, count(kind))).into();
                counts.retain(|(_, count)| *count > 0);
                hash_order(&mut counts, |(name, _)| name, false);
                let counts: Vec<String> = counts.iter().map(|(name, count)| format!("\"{name}\":{count}")).collect();
                if !self.options.pattern.is_empty() {
                    fields.push_str(&format!(",\"ackTypeCounts\":{{{}}}", counts.join(",")));
                }
            }
            event("offsets_acknowledged", &fields, terminal);
        }
    }
}
