// Groups of every type and their lag.

import * as actions from "../actions";
import { live } from "../api";
import type { Group, GroupLag, Groups, Why } from "../data";
import { Child, h, svg, update } from "../dom";
import { clientAt, count, duration, number } from "../format";
import { visitor } from "../header";
import { Route, target } from "../route";
import { Column, link, loaded, nameFilter, note, notice, recordLink, Sorting, table } from "../widgets";
import { timeline } from "./events";
import { shareDetails } from "./share";
import { streamsDetails } from "./streams";

type Row = Groups["groups"][0];
type PartitionRow = Group["partitions"][0];

/** A group that commits every few seconds is always a little behind. Only a longer delay is marked. */
const WARN_MS = 60_000;
const BAD_MS = 600_000;
const OVERVIEW_ROWS = 5;

function delay(ms: number | null): Child {
  return h("span", { class: !ms ? "quiet" : ms >= BAD_MS ? "bad" : ms >= WARN_MS ? "warn" : "" }, ms === null ? "–" : duration(ms));
}

function lag(group: GroupLag): string {
  return (group.is_partial && group.lag !== null ? "≥\u00a0" : "") + number(group.lag);
}

/** Marks the groups that are not consumer groups. */
function kind(group: GroupLag): Child {
  return /^(share|streams)$/i.test(group.kind) && h("span", { class: "tag" }, group.kind.toLowerCase());
}

/** The chart starts at zero, so that a steady lag looks flat. */
function trend(samples: number[] | null, periodMs: number): Child {
  if (!samples || samples.length < 2) return h("span", { class: "quiet", title: "The trend needs two samples." }, "–");
  const top = Math.max(...samples, 1);
  const points = samples.map((value, at) => `${((100 * at) / (samples.length - 1)).toFixed(1)},${(22 - (20 * value) / top).toFixed(1)}`);
  const third = Math.ceil(samples.length / 3);
  const [early, late] = [samples.slice(0, third), samples.slice(-third)];
  const word = Math.min(...late) > Math.max(...early) ? "rising" : Math.max(...late) < Math.min(...early) ? "falling" : "steady";
  const title = `The lag went from ${number(samples[0])} to ${number(samples.at(-1))} in the last ${duration((samples.length - 1) * periodMs)}.`;
  return h("span", { class: `trend ${word}`, title },
    svg("svg", { viewBox: "0 0 100 24", preserveAspectRatio: "none", role: "img", "aria-label": title }, svg("polyline", { points: points.join(" ") })), h("small", {}, word));
}

function lagColumns(periodMs: number): Column<Row>[] {
  return [
    { head: "Group", style: "grow", cell: (group) => [link(["group", group.name], group.name), " ", kind(group)], order: (group) => group.name },
    { head: "Lag", style: "number", cell: lag, order: (group) => group.lag ?? -1 },
    { head: "Behind by", style: "number", cell: (group) => delay(group.lag_ms), order: (group) => group.lag_ms ?? -1 },
    { head: "Trend", cell: (group) => !/^share$/i.test(group.kind) && trend(group.trend, periodMs) },
  ];
}

function gaps(found: Groups): Child {
  return found.missing.length > 0 && notice("warn", `Broker ${found.missing.join(", ")} did not list its groups, so they are missing here.`);
}

export function groupsBehind(found: Groups): Child {
  const behind = found.groups.filter((group) => group.lag !== 0 && group.topics.length > 0);
  const shown = behind.sort((a, b) => (b.lag_ms ?? 0) - (a.lag_ms ?? 0)).slice(0, OVERVIEW_ROWS);
  const rest = found.count - shown.length;
  const summary = shown.length < behind.length ? `${count(rest, "more group")}` : `${count(rest, shown.length ? "other group has" : "group has", shown.length ? "other groups have" : "groups have")} no lag.`;
  return [
    gaps(found),
    shown.length > 0 && table(lagColumns(found.trend_period_ms), shown, (group) => ({ "data-key": group.name })),
    found.count === 0 ? h("p", {}, "There are no groups.") : rest > 0 && h("p", {}, link(["groups"], summary)),
  ];
}

/** Lists all groups, or those of a topic. */
export function groupList(place: HTMLElement, filter: { q?: string; topic?: string }, sort: string | undefined, signal: AbortSignal): void {
  const sorting: Sorting = { head: sort ?? "Lag", changed: () => {} };
  const topics = (group: Row): Child => [group.topics.slice(0, 3).map((name, at) => [at > 0 && ", ", link(["topic", name], name)]), group.topics.length > 3 && `, ${group.topics.length - 3} more`];
  live<{ groups: Groups }>({ groups: target(["groups"], filter) }, signal, ({ groups }) => {
    sorting.changed = () => update(place, loaded(groups, (found) => {
      const columns = lagColumns(found.trend_period_ms);
      columns.splice(1, 0, { head: "Topics", style: "optional topics", cell: topics }, { head: "State", style: "optional", cell: (group) => group.state, order: (group) => group.state });
      if (found.count === 0) return [gaps(found), h("p", {}, filter.topic ? "No group has committed offsets for this topic." : filter.q ? "No group has such a name." : "There are no groups.")];
      return [
        gaps(found), table(columns, found.groups, (group) => ({ "data-key": group.name }), sorting),
        note("Lag counts records. A group is behind by the age of the oldest record that it has not committed. The trend covers up to five minutes.",
          found.count > found.groups.length && ` ${number(found.count - found.groups.length)} groups with less lag are not listed.`),
      ];
    }));
    sorting.changed();
  });
}

export function groupsView(main: HTMLElement, { query }: Route, signal: AbortSignal): void {
  const place = h("div");
  const filter = nameFilter("Filter groups", query.q ?? "", signal, (q, inner) => groupList(place, { q }, query.sort, inner));
  main.append(h("div", { class: "title" }, h("h1", {}, "Groups"), filter), place);
}

function groupDetails(group: Group, sorting: Sorting): Child {
  const clients = new Map(group.members.map((member) => [member.id, clientAt(member.instance ?? member.client, member.host)]));
  const { share, streams } = group;
  const atLeader = new Map(share?.partitions.map((row) => [`${row.topic}-${row.partition}`, row]));
  const next = ({ topic, partition, committed, lag, end }: PartitionRow): Child => {
    // A leader is ahead of the start offset that the share coordinator has stored.
    const offset = atLeader.get(`${topic}-${partition}`)?.start_offset ?? (share && lag === 0 ? end : committed);
    return lag && offset !== null ? recordLink(topic, partition, offset, number(offset)) : number(offset);
  };
  const owner = (row: PartitionRow): Child =>
    (!row.owner ? h("span", { class: "quiet" }, "none") : row.owner_count > 1 ? count(row.owner_count, "member") : clients.get(row.owner) ?? row.owner);
  const columns: Column<PartitionRow>[] = [
    { head: "Partition", style: "grow", cell: (row) => link(["topic", row.topic], `${row.topic}-${row.partition}`), order: (row) => row.topic },
    { head: "Consumer", style: "optional", cell: owner },
    { head: share ? "Start" : "Committed", style: "number", cell: next },
    { head: "End", style: "number optional", cell: (row) => number(row.end) },
    { head: "Lag", style: "number", cell: (row) => number(row.lag), order: (row) => row.lag ?? -1 },
    { head: "Behind by", style: "number", cell: (row) => delay(row.lag_ms), order: (row) => row.lag_ms ?? -1 },
  ];
  const figure = (name: string, value: Child): HTMLElement => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  return [
    h("dl", { class: "figures" }, figure("Lag", lag(group)), figure("Behind by", delay(group.lag_ms)),
      share ? figure("Held", share.missing.length > 0 ? "–" : number(share.partitions.reduce((sum, row) => sum + row.acquired, 0))) : figure("Trend", trend(group.trend, group.trend_period_ms)),
      figure("Type", group.kind), figure("State", group.state), figure("Members", number(group.members.length)), figure("Coordinator", link(["node", group.coordinator], `Node ${group.coordinator}`))),
    group.partitions.length > 0 && table(columns, group.partitions, (row) => ({ "data-key": `${row.topic}-${row.partition}` }), sorting),
    share && shareDetails(group, share),
    streams && streamsDetails(group, streams),
  ];
}

export function groupView(main: HTMLElement, name: string, { query }: Route, signal: AbortSignal): void {
  const [place, form] = [h("div"), h("div")];
  const sorting: Sorting = { head: query.sort ?? "Lag", changed: () => {} };
  main.append(h("h1", {}, name), place, form);
  live<{ group: Group; why: Why }>({ group: target(["groups", name]), why: target(["why"], { group: name, limit: 20 }) }, signal, ({ group, why }) => {
    sorting.changed = () => update(place, loaded(group, (found) => [groupDetails(found, sorting), h("h2", {}, "Recent events"), h("div", {}, loaded(why, timeline))]));
    sorting.changed();
    if (group.value && visitor.may_write && !form.hasChildNodes()) form.append(actions.offsets(name, [...new Set(group.value.partitions.map(({ topic }) => topic))]));
  });
}
