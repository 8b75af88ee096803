// The forms that change something, if the node's configuration allows that. The cluster decides, and its errors are shown as they are.

import { act, asError } from "./api";
import { Child, formValues, h } from "./dom";
import { timeZone } from "./format";
import { target } from "./route";

type Values = Record<string, string>;

interface Field {
  name: string;
  label: string;
  value?: string;
  type?: string;
  options?: [string, string][];
  list?: string[];
  required?: boolean;
}

function input(field: Field): HTMLElement {
  const { name, label, value = "", type = "text", required = false } = field;
  if (field.options) {
    return h("label", {}, label, h("select", { name }, ...field.options.map(([value, text]) => h("option", { value }, text))));
  }
  const min = type === "number" ? "0" : false;
  const id = field.list ? `${name}-known` : false;
  return h("label", {}, label,
    h("input", { name, type, value, min, list: id, required, autocomplete: "off", spellcheck: "false" }),
    field.list && id && h("datalist", { id }, ...field.list.map((value) => h("option", { value }))));
}

/** `submit` returns a sentence that says what it has done. */
function action(title: string, about: Child, fields: Field[], verb: string, submit: (values: Values) => Promise<string>, danger = false): HTMLElement {
  const status = h("p", { role: "status" });
  const button = h("button", { class: danger ? "danger" : "" }, verb);
  const form = h("form", {
    submit: async (event) => {
      const values = Object.fromEntries(Object.entries(formValues(event)).map(([name, value]) => [name, value.trim()]));
      button.disabled = true;
      status.className = "quiet";
      status.textContent = "…";
      try {
        status.textContent = await submit(values);
        status.className = "good";
      } catch (error) {
        status.textContent = asError(error).message;
        status.className = "bad";
      }
      button.disabled = false;
    },
  }, ...fields.map(input), button);
  return h("section", { class: "action" }, h("h3", {}, title), about && h("p", { class: "quiet" }, about), form, status);
}

const whole = (text: string): number | undefined => (text === "" ? undefined : Number(text));
const list = (text: string): number[] => text.split(/[\s,]+/).filter((id) => id !== "").map(Number);

export function newTopic(created: (name: string) => void): HTMLElement {
  const fields = [{ name: "name", label: "Name", required: true }, { name: "partitions", label: "Partitions", type: "number" },
    { name: "replicas", label: "Replicas", type: "number" }];
  return action("New topic", "Empty fields take the cluster's defaults.", fields, "Create", async (values) => {
    await act("POST", target(["topics"]), { name: values.name, partitions: whole(values.partitions), replicas: whole(values.replicas) });
    created(values.name);
    return `${values.name} was created.`;
  });
}

export function topic(name: string, gone: () => void): Child[] {
  return [
    action("More partitions", "New records with an existing key may then go to another partition.", [{ name: "count", label: "New total", type: "number", required: true }], "Add",
      async ({ count }) => {
        await act("POST", target(["topics", name, "partitions"]), { count: Number(count) });
        return `The topic has ${count} partitions.`;
      }),
    action("Move replicas", "The first broker becomes the leader. Without a partition, all partitions move and the brokers share the leaders.",
      [{ name: "partition", label: "Partition", type: "number" }, { name: "brokers", label: "Brokers, as 1, 2, 3", required: true }], "Move",
      async ({ partition, brokers }) => {
        const ids = list(brokers);
        await act("POST", target(["topics", name, "replicas"]), partition === "" ? { brokers: ids } : { partitions: { [partition]: ids } });
        return "The reassignment has started. The Replicas tab shows its progress.";
      }),
    action("Elect leaders", "Each partition's preferred replica becomes its leader, if it is in sync.", [], "Elect", async () => {
      await act("POST", target(["topics", name, "leaders"]), {});
      return "The preferred replicas lead.";
    }),
    action("Delete this topic", "This deletes all of its records and cannot be undone.",
      [{ name: "confirm", label: "Type its name to confirm", required: true }], "Delete", async ({ confirm }) => {
        await act("DELETE", target(["topics", name], { confirm }));
        gone();
        return `${name} was deleted.`;
      }, true),
  ];
}

export function configuration(name: string, keys: string[], changed: () => void): HTMLElement {
  const fields = [{ name: "key", label: "Key", required: true, list: keys }, { name: "value", label: "Value; empty for the default" }];
  return action("Change", null, fields, "Set", async ({ key, value }) => {
    await act("POST", target(["topics", name, "configs"]), { [key]: value === "" ? null : value });
    changed();
    return value === "" ? `${key} has its default.` : `${key} is ${value}.`;
  });
}

export function offsets(group: string, topics: string[]): HTMLElement {
  const fields: Field[] = [
    { name: "topic", label: "Topic", required: true, list: topics, value: topics.length === 1 ? topics[0] : "" },
    { name: "to", label: "To", options: [["earliest", "the first record"], ["latest", "the end"], ["offset", "an offset"], ["time", "a time"]] },
    { name: "offset", label: "Offset", type: "number" }, { name: "time", label: `Time (${timeZone})`, type: "datetime-local" },
  ];
  return action("Set offsets", "The group continues from these offsets. Stop its members first.", fields, "Set", async ({ topic, to, offset, time }) => {
    const where = to === "offset" ? { offset: whole(offset) } : to === "time" ? { time: Date.parse(time) } : { to };
    const done = await act<{ offsets: Record<string, number> }>("POST", target(["groups", group, "offsets"]), { topic, ...where });
    return `The group continues at ${Object.entries(done.offsets).map(([partition, at]) => `${partition}: ${at}`).join(", ")}.`;
  });
}
