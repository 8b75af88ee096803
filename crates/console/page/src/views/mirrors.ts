// The mirrors with their topics, or with the partitions of one topic.

import { live } from "../api";
import type { Mirror, MirrorLag, MirrorPartition, Mirrors, MirrorTopic } from "../data";
import { Child, h, update } from "../dom";
import { atLeast, count, duration, number, sentence } from "../format";
import { Route, target } from "../route";
import { Column, facts, link, loaded, nameFilter, note, notice, table } from "../widgets";

function lagRecords(lag: MirrorLag | null): string {
  return lag ? atLeast(lag.records, lag.is_partial) : "–";
}

function lagTime(lag: MirrorLag | null): string {
  if (!lag) return "–";
  return lag.ms === null || (lag.is_partial && lag.ms < 500) ? "unknown" : `${lag.is_partial ? "≥\u00a0" : ""}${duration(lag.ms)}`;
}

function state(name: string): Child {
  return ["MIRRORING", "STOPPED"].includes(name) ? name.toLowerCase() : h("strong", { class: name === "FAILED" ? "bad" : "warn" }, name.toLowerCase());
}

/** The brokers put commands between backticks. */
function problem(text: string): Child {
  return sentence(text).split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part));
}

const LAG_COLUMNS: Column<{ lag: MirrorLag | null }>[] = [
  { head: "Lag", style: "number", cell: ({ lag }) => lagRecords(lag) },
  { head: "Behind by", style: "number", cell: ({ lag }) => lagTime(lag) },
];

const CUT_COLUMNS: Column<MirrorPartition>[] = [
  { head: "Cut at", style: "number", cell: ({ cut }) => (cut ? number(cut.offset) : "unknown") },
  { head: "Source's end", style: "number optional", cell: ({ cut }) => (cut && cut.source_end !== null ? number(cut.source_end) : "unknown") },
  { head: "Aborted", style: "number", cell: ({ cut }) => (cut ? number(cut.aborted_transactions) : "unknown") },
];

function partitionTable(topic: MirrorTopic, partitions: MirrorPartition[]): Child {
  const hasCuts = partitions.some(({ cut }) => cut);
  return [
    h("h3", {}, "Topic ", link(["topic", topic.name], topic.name)),
    table<MirrorPartition>([
      { head: "Partition", cell: (p) => p.partition },
      { head: "State", style: "grow", cell: (p) => [state(p.state), p.problem && h("div", { class: "quiet optional" }, problem(p.problem))] },
      { head: "End offset", style: "number optional", cell: (p) => (p.end === null ? "unknown" : number(p.end)) },
      ...(hasCuts ? CUT_COLUMNS : LAG_COLUMNS),
    ], partitions, (p) => ({ "data-key": String(p.partition) })),
    hasCuts && note("The records from the cut on are this cluster's own, and the transactions that were open there are aborted. The source's end is the last that the mirror saw."),
    topic.partition_count > partitions.length && note(`${number(topic.partition_count - partitions.length)} more partitions are not listed; those with problems come first.`),
  ];
}

function topicTable({ topics, topic_count }: Mirror): Child {
  return topics.length === 0 ? h("p", {}, "There are no topics to show.") : [
    table<MirrorTopic>([
      { head: "Topic", style: "grow", cell: ({ name }) => link(["mirrors"], name, { topic: name }) },
      { head: "State", cell: (topic) => state(topic.state) },
      { head: "Partitions", style: "number optional", cell: (topic) => number(topic.partition_count) },
      ...LAG_COLUMNS,
    ], topics, ({ name }) => ({ "data-key": name })),
    topic_count > topics.length && note(`${number(topic_count - topics.length)} more topics are not listed; those with problems come first. Filter by name.`),
  ];
}

function mirrorSection(mirror: Mirror): HTMLElement {
  const [first, unlisted] = [mirror.topics.at(0), mirror.problem_count - mirror.problems.length];
  return h("section", { "data-key": mirror.name },
    h("h2", {}, mirror.name),
    mirror.source === null ? note("This cluster is the mirror's source, and a switchover or failback has stopped the writes to these topics.") : facts([
      ["Source", [mirror.source, " ", h("span", { class: "quiet" }, `cluster ${mirror.source_cluster_id}`)]],
      ["State", mirror.is_running ? "running" : "stopped by a failover or switchover"],
      mirror.lag !== null && ["Lag", lagRecords(mirror.lag)],
      mirror.lag !== null && ["Behind by", lagTime(mirror.lag)],
      mirror.is_running && ["Groups and settings", mirror.sync_age_ms === null ? "unknown" : `copied ${duration(mirror.sync_age_ms)} ago`],
    ]),
    mirror.problems.map(({ text, count: all, names }) =>
      notice("bad", all > 0 && h("strong", {}, names.join(", "), all > names.length && ` and ${number(all - names.length)} more`, ": "), problem(text))),
    unlisted > 0 && note(`${count(unlisted, "more problem is", "more problems are")} not listed.`),
    first?.partitions ? partitionTable(first, first.partitions) : topicTable(mirror),
    mirror.has_hidden_topics && note("The topics that this user may not describe are not listed."));
}

export function mirrorsView(main: HTMLElement, { query: { q, topic } }: Route, signal: AbortSignal): void {
  const place = h("div");
  const start = (text: string, inner: AbortSignal): void =>
    live<{ found: Mirrors }>({ found: target(["mirrors"], { q: text, topic }) }, inner, ({ found }) => update(place, loaded(found, ({ mirrors, missing }) => [
      missing.length > 0 && notice("warn", `These brokers do not report, so the state of their partitions is unknown: ${missing.join(", ")}.`),
      mirrors.length > 0 ? mirrors.map(mirrorSection)
        : h("p", {}, topic ? "No mirror shows this topic." : ["This cluster has no mirrors. ", h("code", {}, "zwirn mirror create"), " starts a copy of another cluster's topics."]),
    ])));
  if (topic) start("", signal);
  main.append(h("div", { class: "title" }, h("h1", {}, "Mirrors"),
    h("div", { class: "controls" }, topic ? link(["mirrors"], "Show all topics") : nameFilter("Filter topics", q ?? "", signal, start))), place);
}

/** `found` is the result for one topic. */
export function readOnlyNotice(found: Mirrors | undefined): Child {
  const mirror = found?.mirrors.find(({ topics }) => topics[0].is_read_only);
  return mirror && notice("warn", h("strong", {}, "This topic is read-only."), " The mirror ", link(["mirrors"], mirror.name, { topic: mirror.topics[0].name }),
    mirror.topics[0].state === "FENCED" ? " has stopped its writes for a switchover or failback." : ` copies it from ${mirror.source}.`);
}
