// Produces a new record, or a copy of an existing one.

import { propose, showOutcome } from "./changes";
import type { KafkaRecord } from "./data";
import { Child, h } from "./dom";
import { changeForm, integer, pairs } from "./form";
import { visitor } from "./header";
import { button, recordLink } from "./widgets";

const FORMATS: [string, string][] = [["text", "text"], ["hex", "hexadecimal"], ["base64", "Base64"], ["null", "null"]];

async function produce(topic: string, body: object): Promise<Child> {
  const report = await propose({ method: "POST", path: ["topics", topic, "records"], body, verb: "Send" });
  return report && ["The record is at ", recordLink(topic, report.partition!, report.offset!, `${topic}-${report.partition}, offset ${report.offset}`), "."];
}

export function produceForm(topic: string): HTMLElement {
  return changeForm({
    title: "Produce a record", about: "Without a partition, the key selects one as the Java client does. An empty key is null.", verb: "Send",
    fields: [
      { name: "key", label: "Key" }, { name: "key_format", label: "Key format", options: FORMATS.slice(0, -1) },
      { name: "partition", label: "Partition", type: "number", placeholder: "by key" }, { name: "value_format", label: "Value format", options: FORMATS },
      { name: "value", label: "Value", type: "lines", appliesIf: (values) => values.value_format !== "null" },
      { name: "headers", label: "Headers, one in each line", type: "lines", placeholder: "name=value" },
    ],
    submit: ({ key, key_format, partition, value, value_format, headers }) => produce(topic, {
      partition: integer(partition),
      key: key === "" ? null : { [key_format]: key },
      value: value_format === "null" ? null : { [value_format]: value },
      headers: pairs(headers).map(([name, value]) => ({ name, value })),
    }),
  });
}

/** Returns the button that appends a copy of a record to its partition. The node copies the bytes, so they stay exact. */
export function sendAgain(topic: string, { partition, offset }: Pick<KafkaRecord, "partition" | "offset">): HTMLElement {
  const status = h("span", { role: "status" });
  const trigger: HTMLElement = button("Send again…", () => void showOutcome(status, trigger, () => produce(topic, { copy: { partition, offset } })));
  return h("span", { class: "resend", hidden: !visitor.may_write }, trigger, " ", status);
}
