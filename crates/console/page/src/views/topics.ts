// The list of topics, and a topic's page with its tabs.

import * as actions from "../actions";
import { live, once } from "../api";
import type { Load, Mirrors, Partition, Readers, TieredPartition, Topic, Topics, TopicSummary, Why } from "../data";
import { Child, h, update } from "../dom";
import { atLeast, count, number, rate, size } from "../format";
import { visitor } from "../header";
import { produceForm } from "../produce";
import { address, currentRoute, Route, target } from "../route";
import { bar, button, Column, link, loaded, nameFilter, note, Sorting, table } from "../widgets";
import { topicConfigView } from "./configs";
import { timeline } from "./events";
import { groupList } from "./groups";
import { loadColumns, loadGaps } from "./load";
import { readOnlyNotice } from "./mirrors";
import { recordsView } from "./records";

const PARTITIONS_PER_PAGE = 200;

function topicTable(found: Topics, load: Load | undefined, sorting: Sorting): HTMLElement {
  const loads = new Map(load?.topics.map((topic) => [topic.name, topic]));
  const problem = (topic: TopicSummary): Child => topic.offline ? h("strong", { class: "state bad" }, `${number(topic.offline)} offline`)
    : topic.silent ? h("strong", { class: "state bad" }, `${number(topic.silent)} not answering`) : topic.late > 0 && h("strong", { class: "state warn" }, `${number(topic.late)} under-replicated`);
  const columns: Column<TopicSummary>[] = [
    { head: "Topic", style: "grow", cell: (topic) => [link(["topic", topic.name], topic.name), " ", problem(topic)], order: (topic) => `${Number(topic.is_internal)} ${topic.name}` },
    { head: "Partitions", style: "number optional", cell: (topic) => number(topic.partitions), order: (topic) => topic.partitions },
    { head: "Replicas", style: "number optional", cell: (topic) => number(topic.replicas), order: (topic) => topic.replicas },
    { head: "Records", style: "number", cell: (topic) => atLeast(topic.records, topic.is_partial), order: (topic) => topic.records ?? -1 },
    ...loadColumns<TopicSummary>((topic) => loads.get(topic.name)).map((column) => (column.head === "In" ? { ...column, style: "number optional" } : column)),
  ];
  return table(columns, found.topics, (topic) => ({ "data-key": topic.name }), sorting);
}

export function topicsView(main: HTMLElement, { query }: Route, signal: AbortSignal): void {
  const place = h("div");
  const sorting: Sorting = { head: query.sort ?? "Topic", changed: () => {} };
  const start = (q: string, inner: AbortSignal): void => {
    const queries = { topics: target(["topics"], { q, degraded: query.degraded }), load: target(["load"], { q }) };
    live<{ topics: Topics; load: Load }>(queries, inner, ({ topics, load }) => {
      sorting.changed = () => update(place,
        query.degraded && h("p", {}, "These topics have partitions that are offline or under-replicated. ", link(["topics"], "Show all topics")),
        loaded(topics, (found) => found.count === 0 ? h("p", {}, q || query.degraded ? "No topic matches." : found.has_hidden_topics ? "This user may not describe any topic." : "There are no topics.") : [
          topicTable(found, load.value, sorting),
          note("Records are counted by offsets, so compacted records and transaction markers count too. The size covers the replicas on running brokers. In and out count the traffic of clients.",
            found.has_hidden_topics && " The topics that this user may not describe are not listed.",
            found.count > found.topics.length && ` ${number(found.count - found.topics.length)} more topics are not listed; filter by name.`),
          loadGaps(load.value),
        ]));
      sorting.changed();
    });
  };
  const form = h("div", { hidden: true }, actions.newTopic((name) => (location.hash = address(["topic", name]))));
  const toggle = (): void => {
    form.hidden = !form.hidden;
    form.querySelector("input")?.focus();
  };
  main.append(h("div", { class: "title" }, h("h1", {}, "Topics"),
    h("div", { class: "controls" }, nameFilter("Filter topics", query.q ?? "", signal, start), visitor.may_write && button("New topic", toggle))), form, place);
}

/** Each replica is a bar that ends where its log ends. */
function partitionCard({ partition, leader, replicas, start, end }: Partition, topic: string, tiered: TieredPartition | undefined): HTMLElement {
  const longest = Math.max(...replicas.map((replica) => replica.end ?? 0), 0);
  const shortest = Math.min(...replicas.map((replica) => replica.end ?? longest));
  // The scale makes a few missing records among a million visible.
  const scale = Math.max((longest - shortest) * 4, 20);
  // Without the leader's offset, nobody knows how far a follower is behind.
  const hasLeader = replicas.some((replica) => replica.is_leader && replica.end !== null);
  const rows = replicas.map(({ node, end, is_leader, is_in_sync }) => {
    const behind = longest - (end ?? 0);
    const [style, words] = end === null ? ["bad", "does not answer"] : is_leader ? ["leader", `leader, end offset ${number(end)}`]
      : !hasLeader ? ["warn", `end offset ${number(end)}`] : is_in_sync ? ["good", behind ? `${number(behind)} behind` : "in sync"] : ["warn", `out of sync, ${number(behind)} behind`];
    return h("li", { "data-key": String(node) }, link(["node", node], `Node ${node}`), bar(end === null ? 0 : 1 - behind / scale, style), h("span", { class: style === "good" ? "quiet" : style }, words));
  });
  return h("li", { class: "partition", "data-key": String(partition) },
    h("h3", {}, link(["topic", topic, "records"], `Partition ${partition}`, { partition }), " ", leader < 0 && h("strong", { class: "bad" }, "has no leader")),
    note(start === null || end === null ? "The number of records is unknown." : `${count(end - start, "record")}, start offset ${number(start)}${tiered ? `, local from ${number(tiered.local_start)}` : ""}`), h("ul", {}, rows));
}

function replicasView(topic: Topic, load: Load | undefined): Child {
  const starts = Array.from({ length: Math.ceil(topic.count / PARTITIONS_PER_PAGE) }, (_, page) => page * PARTITIONS_PER_PAGE);
  const page = (from: number): HTMLElement => h("a", { href: address(["topic", topic.name, "strands", from]), "aria-current": from === topic.from && "page" },
    `${from}–${Math.min(from + PARTITIONS_PER_PAGE, topic.count) - 1}`);
  const figure = (name: string, value: string): HTMLElement => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  const own = load?.topics[0];
  const tiered = new Map(load?.tiered.map((partition) => [partition.partition, partition]));
  const sizes = [...tiered.values()].flatMap((partition) => partition.remote_bytes ?? []);
  const remote = sizes.length === 0 ? "unknown" : `${sizes.length < topic.count ? "≥ " : ""}${size(sizes.reduce((sum, bytes) => sum + bytes))}`;
  return [
    h("dl", { class: "figures" }, figure("Partitions", number(topic.count)), figure("Records", atLeast(topic.records, topic.is_partial)), own && [figure("Size on running brokers", size(own.bytes)),
      tiered.size > 0 && figure("In remote storage", remote), figure("In", rate(own.traffic.bytes_in)), figure("Out", rate(own.traffic.bytes_out)), figure("Records/s", number(own.traffic.records_in))]),
    starts.length > 1 && h("nav", { class: "tabs", "aria-label": "Partitions" }, starts.map(page)),
    h("ol", { class: "partitions" }, topic.partitions.map((partition) => partitionCard(partition, topic.name, tiered.get(partition.partition)))),
    loadGaps(load),
  ];
}

export function topicView(main: HTMLElement, { path, query }: Route, signal: AbortSignal): void {
  const [name, tab, from] = [path[1], path[2] || "strands", path[3]];
  const labels = { strands: "Replicas", records: "Records", groups: "Groups", configuration: "Configuration", why: "Why?", ...(visitor.may_write && { produce: "Produce", change: "Change" }) };
  const links = Object.entries(labels).map(([id, label]) => h("a", { href: address(["topic", name, id]), "aria-current": id === tab && "page" }, label));
  const [tabs, place] = [h("nav", { class: "tabs", "aria-label": "Views" }, links), h("div")];
  const readOnly = h("div");
  main.append(h("h1", {}, name), readOnly, tabs, place);
  void once<Mirrors>(target(["mirrors"], { topic: name }), signal, ({ value }) => update(readOnly, readOnlyNotice(value)));
  void once<Readers>(target(["topics", name, "groups"]), signal, (readers) => {
    if (readers.value) links[2].append(` (${atLeast(readers.value.count, readers.value.unknown.length > 0)})`);
    // The events of a deleted topic still explain what happened to it.
    if (readers.error?.status === 404 && tab !== "why" && tab !== "strands") {
      place.replaceWith(h("div", {}, loaded(readers, () => null), h("p", {}, link(["topics"], "Show all topics"))));
    }
  });
  if (tab === "records") recordsView(place, name, () => currentRoute().query, signal);
  else if (tab === "groups") groupList(place, { topic: name }, query.sort, signal);
  else if (tab === "configuration") topicConfigView(place, name, signal);
  else if (tab === "produce" && visitor.may_write) place.append(produceForm(name));
  else if (tab === "change" && visitor.may_write) update(place, actions.topic(name, () => (location.hash = "#/topics")));
  else if (tab === "why") live<{ why: Why }>({ why: target(["why"], { topic: name }) }, signal, ({ why }) => update(place, loaded(why, timeline)));
  else {
    const queries = { topic: target(["topics", name], { from }), load: target(["load"], { topic: name }) };
    live<{ topic: Topic; load: Load }>(queries, signal, ({ topic, load }) => update(place, loaded(topic, (found) => replicasView(found, load.value))));
  }
}
