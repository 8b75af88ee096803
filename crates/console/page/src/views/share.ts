// What only share groups have: records in flight, their holders, and dead letters.

import type { DeadLetter, Group, InFlight, KafkaRecord, Readers, RecordRange, Share } from "../data";
import { Child, h } from "../dom";
import { ago, atLeast, clientAt, count, duration, number } from "../format";
import { Column, link, note, notice, recordLink, table } from "../widgets";

function offsets(range: RecordRange): Child {
  const { topic, partition, first_offset: first, last_offset: last } = range;
  return [`${topic}-${partition}: `, recordLink(topic, partition, first, first === last ? number(first) : `${number(first)}–${number(last)}`)];
}

function holder(range: InFlight): string {
  if (range.state === "acquired") return `held by ${clientAt(range.client, range.host)}, ${duration(range.lock_left_ms)} left`;
  return { available: "waiting for a member", acknowledging: "being acknowledged", archiving: "on the way to the dead-letter topic" }[range.state];
}

function cause(letter: DeadLetter): string {
  const client = letter.host ? clientAt(letter.client, letter.host) : "its last holder";
  if (letter.cause === "rejected") return `rejected by ${client}`;
  const last = { released: `${client} released it`, "lock-expired": `the lock of ${client} expired`, "session-closed": `${client} disconnected` }[letter.cause];
  return `out of deliveries; in the last one, ${last}`;
}

function inFlight(group: Group, share: Share): Child {
  const deliveries = ({ delivery_count: made, delivery_limit: limit }: InFlight): Child => h("span", { class: made > 1 && "warn" }, limit > 0 ? `${made} of ${limit}` : `${made}`);
  const columns: Column<InFlight>[] = [
    { head: "Records", style: "range", cell: offsets },
    { head: "State", style: "grow", cell: holder },
    { head: "Deliveries", style: "number", cell: deliveries },
  ];
  const full = share.partitions.filter((partition) => partition.is_full).map(({ topic, partition }) => `${topic}-${partition}`);
  return [
    h("h2", {}, "Records in flight"),
    full.length > 0 && notice("warn", `No new records of ${full.slice(0, 5).join(", ")} are delivered until the oldest ones in flight are finished. `,
      "The limit is the group's ", h("code", {}, "share.partition.max.record.locks"), "."),
    share.in_flight.length > 0 ? table(columns, share.in_flight, (range) => ({ "data-key": `${range.topic}-${range.partition}:${range.first_offset}` }))
      : !share.is_partial && h("p", {}, group.members.length > 0 ? "No member holds a record." : "The group has no members."),
    share.is_truncated && note("More records are in flight than this list shows."),
    share.missing.length > 0 && note(`Broker ${share.missing.join(", ")} did not report its records in flight. Apache Kafka brokers never do.`),
    share.is_partial && share.missing.length === 0 && note("A partition has no leader, so its records in flight are unknown."),
  ];
}

function deadLetters(share: Share): Child {
  const topic = share.dead_letter_topic;
  const columns: Column<DeadLetter>[] = [
    { head: "Records", style: "range", cell: offsets },
    { head: "Why", style: "grow", cell: cause },
    { head: "Deliveries", style: "number", cell: (letter) => number(letter.delivery_count) },
    { head: "When", style: "number optional", cell: (letter) => ago(letter.at_ms) },
  ];
  return (topic || share.dead_letters.length > 0) && [
    h("h2", {}, "Dead letters"),
    share.dead_letters.length > 0 && table(columns, share.dead_letters, (letter) => ({ "data-key": `${letter.topic}-${letter.partition}:${letter.first_offset}` })),
    note(topic ? ["Dead letters go to the topic ", link(["topic", topic, "records"], topic), ". "]
      : share.dead_letters.every((letter) => !letter.dead_letter_topic) && "The group has no dead-letter topic, so it only skips these records. ",
    "Leaders remember the latest ones while the group has members."),
  ];
}

export function shareDetails(group: Group, share: Share): Child {
  const held = (id: string): number => share.in_flight.reduce((sum, range) => sum + (range.member === id ? range.last_offset - range.first_offset + 1 : 0), 0);
  const columns: Column<Group["members"][0]>[] = [
    { head: "Client", style: "grow", cell: (member) => clientAt(member.client, member.host) },
    { head: "Member", style: "optional", cell: (member) => h("code", {}, member.id) },
    { head: "Partitions", style: "number", cell: (member) => number(member.partitions) },
    { head: "Holds", style: "number", cell: (member) => atLeast(held(member.id), share.is_truncated || share.is_partial) },
  ];
  return [
    h("section", { "data-key": "in-flight" }, inFlight(group, share)),
    h("section", { "data-key": "dead-letters" }, deadLetters(share)),
    group.members.length > 0 && h("section", { "data-key": "members" }, h("h2", {}, "Members"), table(columns, group.members, (member) => ({ "data-key": member.id }))),
  ];
}

/** Continues a share group's name with what the group has done with one record. */
export function recordState({ record, committed, is_unknown }: Readers["groups"][0]): Child {
  if (!record && is_unknown) return h("span", { class: "warn" }, "has an unknown state here");
  if (!record) return h("span", { class: "quiet" }, committed === null ? "has not read this partition" : `is past the records before offset ${number(committed)}`);
  if (!("delivery_count" in record) || record.delivery_count === 0) return record.state === "finished" ? "is past it: it was accepted, given up or skipped" : h("span", { class: "warn" }, "not yet");
  const deliveries = count(record.delivery_count, "delivery", "deliveries");
  return record.state === "given-up" ? h("span", { class: "bad" }, `gave up after ${deliveries}: ${cause(record)}`)
    : h("span", { class: "warn" }, `has it in flight after ${deliveries}: ${holder(record)}`);
}

/** Explains a record of a dead-letter topic by its headers. */
export function deadLetterOrigin({ dead_letter: origin, value }: KafkaRecord): Child {
  if (!origin) return null;
  const { topic, partition, offset, group, delivery_count: deliveries, message } = origin;
  return notice("warn", "This is a dead letter. ", group === null ? "A group" : ["The group ", link(["group", group], group)], " gave up on ",
    recordLink(topic, partition, offset, `${topic}-${partition}, offset ${offset}`), deliveries !== null && ` after ${count(deliveries, "delivery", "deliveries")}`, ". ",
    message, !value && " The link leads to the original value.");
}
