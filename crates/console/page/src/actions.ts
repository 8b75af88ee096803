// The forms that change topics and groups, if the node's configuration allows that. The cluster decides, and its errors are shown as they are.

import { propose } from "./changes";
import type { Child } from "./dom";
import { changeForm, Field, integer, pairs } from "./form";
import { count, timeZone } from "./format";
import { withoutUnit } from "./units";

const PARTITION: Field = { name: "partition", label: "Partition", type: "number", placeholder: "all" };

function selection(partition: string): number[] | undefined {
  const number = integer(partition);
  return number === undefined ? undefined : [number];
}

function settings(text: string): Record<string, string> {
  const entries = pairs(text).map(([key, value]) => [key, withoutUnit(key, value.trim())]);
  const repeated = entries.find(([key], at) => entries.findIndex(([other]) => other === key) < at);
  if (repeated) throw new Error(`${repeated[0]} appears twice`);
  return Object.fromEntries(entries);
}

export function newTopic(created: (name: string) => void): HTMLElement {
  return changeForm({
    title: "New topic", about: "Empty fields take the cluster's defaults.", verb: "Create",
    fields: [
      { name: "name", label: "Name", required: true }, { name: "partitions", label: "Partitions", type: "number" }, { name: "replicas", label: "Replicas", type: "number" },
      { name: "configs", label: "Settings, one in each line", type: "lines", placeholder: "retention.ms=3 days\ncleanup.policy=compact" },
    ],
    submit: async ({ name, partitions, replicas, configs }) => {
      const body = { name: name.trim(), partitions: integer(partitions), replicas: integer(replicas), configs: settings(configs) };
      if (await propose({ method: "POST", path: ["topics"], body, verb: "Create" })) created(body.name);
      return null;
    },
  });
}

export function topic(name: string, gone: () => void): Child[] {
  const post = (route: string, verb: string, body: object) => propose({ method: "POST", path: ["topics", name, route], body, verb });
  return [
    changeForm({
      title: "More partitions", verb: "Add", fields: [{ name: "total", label: "New total", type: "number", required: true }],
      submit: async ({ total }) => (await post("partitions", "Add", { count: integer(total) })) && `The topic has ${total} partitions.`,
    }),
    changeForm({
      title: "Move replicas", about: "The first broker is the preferred leader. If all partitions move, the brokers share the leaders.", verb: "Move",
      fields: [PARTITION, { name: "brokers", label: "Brokers, as 1, 2, 3", required: true }],
      submit: async ({ partition, brokers }) => {
        const [ids, number] = [brokers.split(/[\s,]+/).filter((id) => id !== "").map(integer), integer(partition)];
        const report = await post("replicas", "Move", number === undefined ? { brokers: ids } : { partitions: { [number]: ids } });
        return report && "The reassignment has started. The Replicas tab shows its progress.";
      },
    }),
    changeForm({
      title: "Elect leaders", about: "Each partition's preferred replica becomes its leader, if it is in sync.", verb: "Elect", fields: [],
      submit: async () => (await post("leaders", "Elect", {})) && "The preferred replicas lead.",
    }),
    changeForm({
      title: "Empty this topic", about: "This deletes the records and keeps the topic and its settings.", verb: "Empty", fields: [PARTITION], isDangerous: true,
      submit: async ({ partition }) => {
        const report = await propose({ method: "DELETE", path: ["topics", name, "records"], body: { partitions: selection(partition) }, verb: "Delete the records" });
        return report && "The records were deleted.";
      },
    }),
    changeForm({
      title: "Delete this topic", verb: "Delete", fields: [], isDangerous: true,
      submit: async () => {
        if (await propose({ method: "DELETE", path: ["topics", name], verb: "Delete the topic" })) gone();
        return null;
      },
    }),
  ];
}

export function group(name: string, topics: string[], gone: () => void): HTMLElement[] {
  return [
    changeForm({
      title: "Set offsets", about: "The group continues from these offsets. Stop its members first.", verb: "Set",
      fields: [
        { name: "topic", label: "Topic", required: true, list: topics, value: topics.length === 1 ? topics[0] : "" }, PARTITION,
        { name: "to", label: "To", options: [["offset", "an offset"], ["time", "a time"], ["earliest", "the first record"], ["latest", "the end"]] },
        { name: "offset", label: "Offset", type: "number", required: true, appliesIf: ({ to }) => to === "offset" },
        { name: "time", label: `Time (${timeZone})`, type: "datetime-local", required: true, appliesIf: ({ to }) => to === "time" },
      ],
      submit: async ({ topic, partition, to, offset, time }) => {
        const where = to === "offset" ? { offset: integer(offset) } : to === "time" ? { time: Date.parse(time) } : { to };
        const body = { topic: topic.trim(), partitions: selection(partition), ...where };
        const report = await propose({ method: "POST", path: ["groups", name, "offsets"], body, verb: "Set the offsets" });
        return report && `The group has a new offset in ${count(report.change_count, "partition")}.`;
      },
    }),
    changeForm({
      title: "Delete this group", verb: "Delete", fields: [], isDangerous: true,
      submit: async () => {
        if (await propose({ method: "DELETE", path: ["groups", name], verb: "Delete the group" })) gone();
        return null;
      },
    }),
  ];
}
