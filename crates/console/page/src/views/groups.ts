// Groups of every type and their lag.

import * as actions from "../actions";
import { live } from "../api";
import type { Group, GroupLag, Groups, Why } from "../data";
import { Child, h, svg, update } from "../dom";
import { atLeast, clientAt, count, duration, number } from "../format";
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

const UNKNOWN_LAG = { "unavailable": "offsets unavailable", "no-commit": "no commit", "beyond-end": "commit beyond the end", "truncated": "commit in lost records",
  "maybe-deleted": "records may be deleted unread" };

function delay({ lag_ms: ms, is_lag_ms_partial: isPartial }: Pick<GroupLag, "lag_ms" | "is_lag_ms_partial">): Child {
  return h("span", { class: !ms ? "quiet" : ms >= BAD_MS ? "bad" : ms >= WARN_MS ? "warn" : "" }, ms === null ? "unknown" : (isPartial ? "≥\u00a0" : "") + duration(ms));
}

function lag(group: GroupLag): Child {
  return h("span", { class: group.is_partial && "warn" }, atLeast(group.lag, group.is_partial));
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
    { head: "Lag", style: "number", cell: lag, order: (group) => (group.lag || (group.is_partial ? 0.5 : group.lag)) ?? -1 },
    { head: "Behind by", style: "number", cell: (group) => delay(group), order: (group) => group.lag_ms ?? -1 },
    { head: "Trend", cell: (group) => !/^share$/i.test(group.kind) && trend(group.trend, periodMs) },
  ];
}

function gaps({ unknown }: { unknown: string[] }): Child {
  return unknown.length > 0 && notice("warn", unknown.join(" "));
}

export function groupsBehind(found: Groups): Child {
  const behind = found.groups.filter((group) => group.lag || group.is_partial);
  const shown = behind.sort((a, b) => (b.lag_ms ?? 0) - (a.lag_ms ?? 0)).slice(0, OVERVIEW_ROWS);
  const rest = found.count - shown.length;
  const isRestCurrent = found.groups.filter((group) => group.lag === 0 && !group.is_partial).length === rest;
  const other = shown.length > 0 ? "other " : "";
  const summary = isRestCurrent ? `${count(rest, `${other}group has`, `${other}groups have`)} no lag.` : count(rest, `${other}group`);
  return [
    gaps(found),
    shown.length > 0 && table(lagColumns(found.trend_period_ms), shown, (group) => ({ "data-key": group.name })),
    found.count === 0 ? found.unknown.length === 0 && h("p", {}, "There are no groups.") : rest > 0 && h("p", {}, link(["groups"], summary)),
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
      if (found.count === 0) return gaps(found) || [h("p", {}, filter.topic ? "No group reads this topic." : filter.q ? "No group has such a name." : "There are no groups.")];
      return [
        gaps(found), table(columns, found.groups, (group) => ({ "data-key": group.name }), sorting),
        note("Lag counts records. A group is behind by the age of the oldest record that it has not committed. The trend covers up to five minutes.",
          found.groups.some((group) => group.is_partial) && " A lag is unknown or a lower bound if a partition is unavailable, has no commit or is hidden from this user.",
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

function members(group: Group): Child {
  const owned = (id: string): PartitionRow[] => group.partitions.filter((row) => row.owner === id);
  const ownLag = ({ id, partitions }: Group["members"][0]): string =>
    atLeast(owned(id).reduce((sum, row) => sum + (row.lag ?? 0), 0), owned(id).filter((row) => row.lag !== null).length < partitions);
  const columns: Column<Group["members"][0]>[] = [
    { head: "Client", style: "half", cell: (member) => [clientAt(member.client, member.host), member.instance !== null && ` (instance ${member.instance})`] },
    { head: "Member", style: "half optional", cell: (member) => h("code", {}, member.id) },
    { head: "Partitions", style: "number", cell: (member) => number(member.partitions) },
    { head: "Lag", style: "number", cell: ownLag },
  ];
  return group.members.length > 0 && h("section", { "data-key": "members" }, h("h2", {}, "Members"), table(columns, group.members, (member) => ({ "data-key": member.id })));
}

function groupDetails(group: Group, sorting: Sorting): Child {
  const clients = new Map(group.members.map((member) => [member.id, clientAt(member.instance ?? member.client, member.host)]));
  const { share, streams } = group;
  const atLeader = new Map(share?.partitions.map((row) => [`${row.topic}-${row.partition}`, row]));
  const next = ({ topic, partition, committed, lag, end }: PartitionRow): Child => {
    // A leader is ahead of the start offset that the share coordinator has stored.
    const offset = atLeader.get(`${topic}-${partition}`)?.start_offset ?? (share && lag === 0 ? end : committed);
    return lag && offset !== null && offset !== end ? recordLink(topic, partition, offset, number(offset)) : number(offset);
  };
  const owner = (row: PartitionRow): Child =>
    (!row.owner ? h("span", { class: "quiet" }, "none") : row.owner_count > 1 ? count(row.owner_count, "member") : clients.get(row.owner) ?? row.owner);
  const partition = (row: PartitionRow): Child => {
    const [start, end] = [row.start ?? 0, row.end ?? 0];
    const deleted = (row.committed ?? start) < start ? Math.max(0, (row.lag ?? 0) - row.waiting - (end - start)) : 0;
    const isWaiting = row.waiting > 0 && row.waiting === row.lag;
    const reason = row.unknown ? UNKNOWN_LAG[row.unknown] : deleted ? `${number(deleted)} deleted unread` : isWaiting && "not replicated yet";
    return [link(["topic", row.topic], `${row.topic}-${row.partition}`), reason && h("small", { class: "reason" }, reason)];
  };
  const columns: Column<PartitionRow>[] = [
    { head: "Partition", style: "grow", cell: partition, order: (row) => row.topic },
    { head: "Consumer", style: "optional", cell: owner },
    { head: share ? "Start" : "Committed", style: "number", cell: next },
    { head: "End", style: "number optional", cell: (row) => number(row.end) },
    { head: "Lag", style: "number", cell: (row) => (row.unknown ? h("span", { class: "warn" }, "unknown") : number(row.lag)), order: (row) => row.lag ?? 0.5 },
    { head: "Behind by", style: "number", cell: (row) => delay(row), order: (row) => row.lag_ms ?? -1 },
  ];
  const figure = (name: string, value: Child): HTMLElement => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  const overtaken = group.partitions.filter(({ committed, start }) => !share && committed !== null && start !== null && committed < start);
  return [
    gaps(group),
    overtaken.length > 0 && notice("warn", `In ${count(overtaken.length, "partition")}, records were deleted before the group committed them. The lag still counts them.`),
    h("dl", { class: "figures" }, figure("Lag", lag(group)), figure("Behind by", delay(group)),
      share ? figure("Held", atLeast(share.partitions.reduce((sum, row) => sum + row.acquired, 0), share.is_partial)) : figure("Trend", trend(group.trend, group.trend_period_ms)),
      figure("Type", group.kind), figure("State", group.state), figure("Members", number(group.members.length)), figure("Coordinator", link(["node", group.coordinator], `Node ${group.coordinator}`))),
    group.partitions.length > 0 && table(columns, group.partitions, (row) => ({ "data-key": `${row.topic}-${row.partition}` }), sorting),
    group.partition_count > group.partitions.length && note(`${number(group.partition_count - group.partitions.length)} more partitions are not listed.`),
    !share && !streams && members(group),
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
    if (group.value && visitor.may_write && !form.hasChildNodes()) form.append(...actions.group(name, group.value.topics, () => (location.hash = "#/groups")));
  });
}
