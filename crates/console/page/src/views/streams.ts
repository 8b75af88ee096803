// What only streams groups have: tasks and a topology.

import type { Group, Streams, TaskCopy } from "../data";
import { Child, h } from "../dom";
import { clientAt, count, number } from "../format";
import { Column, link, note, table } from "../widgets";

type Task = Streams["tasks"][0];
type Member = Group["members"][0];

function tasks(group: Group, streams: Streams): Child {
  const names = new Map(group.members.map((member) => [member.id, member.instance ?? member.client]));
  const copy = ({ member, changelog_lag: lag }: TaskCopy): Child => h("div", {}, names.get(member), Boolean(lag) && h("span", { class: "quiet" }, `, state ${count(lag ?? 0, "record")} behind`));
  const active = (task: Task): Child => [
    task.active ? copy(task.active) : h("span", { class: "warn" }, "none"),
    task.target && task.target !== task.active?.member && h("div", { class: "warn" }, `moves to ${names.get(task.target)}`),
  ];
  const columns: Column<Task>[] = [
    { head: "Task", cell: (task) => `${task.subtopology}_${task.partition}` },
    { head: "Active on", style: "half", cell: active },
    { head: "Standby on", style: "half", cell: (task) => (task.standby.length > 0 ? task.standby.map(copy) : h("span", { class: "quiet" }, "none")) },
  ];
  return [
    h("h2", {}, "Tasks"),
    streams.tasks.length > 0 ? table(columns, streams.tasks, (task) => ({ "data-key": `${task.subtopology}_${task.partition}` })) : h("p", {}, "No task is assigned."),
    streams.task_count > streams.tasks.length && note(`${number(streams.task_count - streams.tasks.length)} more tasks are not listed.`),
  ];
}

function members(group: Group, streams: Streams): Child {
  const details = new Map(streams.members.map((member) => [member.id, member]));
  const client = (member: Member): Child => [
    clientAt(member.instance ?? member.client, member.host), " ", details.get(member.id)?.has_stale_topology && h("strong", { class: "state warn" }, "older topology"),
  ];
  const columns: Column<Member>[] = [
    { head: "Client", style: "grow", cell: client },
    { head: "Endpoint", style: "optional", cell: (member) => details.get(member.id)?.endpoint ?? "–" },
    { head: "Active", style: "number", cell: (member) => number(streams.tasks.filter((task) => task.active?.member === member.id).length) },
    { head: "Standby", style: "number", cell: (member) => number(streams.tasks.filter((task) => task.standby.some((copy) => copy.member === member.id)).length) },
  ];
  return group.members.length > 0 && [h("h2", {}, "Members"), table(columns, group.members, (member) => ({ "data-key": member.id }))];
}

function topology(streams: Streams): Child {
  const topics = (names: string[]): Child => names.map((name) => h("div", {},
    streams.missing_topics.includes(name) ? [name, " ", h("strong", { class: "bad" }, "is missing")] : link(["topic", name], name)));
  const columns: Column<Streams["subtopologies"][0]>[] = [
    { head: "Id", cell: (part) => part.id },
    { head: "Reads", style: "half", cell: (part) => topics([...part.sources, ...part.repartition_sources]) },
    { head: "Writes internally", style: "half", cell: (part) => topics([...part.repartition_sinks, ...part.changelogs]) },
  ];
  return streams.subtopologies.length > 0 && [h("h2", {}, "Subtopologies"), table(columns, streams.subtopologies, (part) => ({ "data-key": part.id }))];
}

export function streamsDetails(group: Group, streams: Streams): Child {
  return Object.entries({ tasks: tasks(group, streams), members: members(group, streams), topology: topology(streams) })
    .map(([key, content]) => h("section", { "data-key": key }, content));
}
