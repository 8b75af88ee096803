// One record: its whole value, its headers, and the groups that are past it.

import { asError, once, Result } from "../api";
import { content, copy, download, formatted, visible } from "../content";
import type { Bytes, KafkaRecord, Readers } from "../data";
import { Child, h, update } from "../dom";
import { ago, count, localTime, number, sentence, timeZone } from "../format";
import { sendAgain } from "../produce";
import { address, Parameters, target } from "../route";
import { button, facts, link, loaded, note, notice } from "../widgets";
import { deadLetterOrigin, recordState } from "./share";

const HEADERS_MAX = 200;

function inline(bytes: Bytes | null): Child {
  return bytes ? h("code", {}, visible(content(bytes).text)) : h("em", { class: "quiet" }, "null");
}

export function schemaLabel({ schema_id: id, schema_guid: guid }: Bytes): string | false {
  return id !== undefined ? `schema id ${id}` : guid !== undefined && `schema ${guid}`;
}

function description(bytes: Bytes): string {
  const { format } = content(bytes);
  return [format !== "text" && (format === "hex" ? "binary" : format), schemaLabel(bytes), count(bytes.size, "byte")].filter(Boolean).join(", ");
}

const TRANSACTIONS = {
  aborted: "The transaction of this record was aborted. Consumers with isolation.level=read_committed never receive it.",
  pending: "The transaction of this record, or an earlier one, is still open. Consumers with isolation.level=read_committed cannot receive it yet, and it may be aborted.",
  unknown: "The leader did not say whether the transaction of this record was committed or aborted.",
};

/** A broker does not know a group's isolation level, and an offset beyond a record does not prove a delivery. */
function readBy(readers: Readers, { offset, transaction = "committed" }: KafkaRecord): Child {
  const passed = transaction !== "committed" && `is past it${transaction === "unknown" ? "" : ", and received it only if it uses read_uncommitted"}`;
  const state = (group: Readers["groups"][0]): Child => {
    if (/^share$/i.test(group.kind)) return (group.record?.state === "finished" && passed) || recordState(group);
    if (group.is_unknown) return h("span", { class: "warn" }, "has an unknown offset");
    return group.committed !== null && group.committed > offset ? passed || "is past it" : h("span", { class: "warn" }, transaction === "aborted" ? "has not reached it" : "not yet");
  };
  const groups = readers.groups.map((group) => h("li", { "data-key": group.name }, link(["group", group.name], group.name), " ", state(group)));
  return [
    groups.length > 0 ? h("ul", { class: "plain" }, groups) : readers.unknown.length === 0 && "No group reads this topic.",
    readers.unknown.map((line) => note(line)),
  ];
}

function details(topic: string, record: KafkaRecord, readers: Result<Readers>, formats: Parameters): Child {
  const { key, value, headers } = record;
  const sameKey = key && key.size <= 500 && link(["topic", topic, "records"], "find this key", { key: content(key).text, ...formats });
  const header = ({ name, value }: KafkaRecord["headers"][0]): Child => h("li", {}, h("code", { class: "json-name" }, visible(name)), ": ", inline(value));
  const more = record.header_count - Math.min(headers.length, HEADERS_MAX);
  return facts([
    ["Time", [localTime(record.timestamp), " ", h("span", { class: "quiet" }, timeZone, record.timestamp > 0 && `, ${ago(record.timestamp)}`)]],
    ["Key", [inline(key), " ", key && (key.decoded || schemaLabel(key)) && h("span", { class: "quiet" }, `${description(key)} `), sameKey]],
    headers.length > 0 && ["Headers", h("ul", { class: "plain" }, headers.slice(0, HEADERS_MAX).map(header), more > 0 && h("li", {}, `and ${number(more)} more`))],
    record.transaction !== undefined && ["Transaction", record.transaction],
    ["Groups", loaded(readers, (found) => readBy(found, record))],
    ["Value", value ? description(value) : record.dead_letter ? "null" : "null (a tombstone)"],
  ]);
}

function decodeWarning(name: string, bytes: Bytes | null): Child {
  if (!bytes?.decode_error) return null;
  return notice("warn", sentence(`the ${name} is ${bytes.decoded ? "only partly" : "not"} decoded: ${bytes.decode_error}`),
    bytes.decode_error.includes("no schema registry") && [" The node reads the registry's address from ", h("code", {}, "zwirn.console.schema.registry.url"), "."]);
}

function valueView(value: Bytes): Child {
  const shown = content(value);
  return [
    decodeWarning("value", value),
    shown.isCut && notice("warn", "The page shows the first 16 MiB of this value."),
    h("pre", { class: "value", tabindex: "0", "aria-label": "Value" }, formatted(shown)),
  ];
}

/** `id` is `partition:offset`, and `formats` has the parameters that choose the decoders. */
export function showRecord(place: HTMLElement, topic: string, id: string, formats: Parameters, signal: AbortSignal, close: () => void): void {
  const [partition, offset] = id.split(":");
  const [top, status, bottom] = [h("div"), h("span", { class: "quiet", role: "status" }), h("div")];
  let record: Result<KafkaRecord> = {};
  let readers: Result<Readers> = {};
  const copyText = (text: string, done: string): void => {
    void copy(text).then(() => done, (error) => sentence(asError(error).message)).then((message) => update(status, message));
  };
  const url = location.origin + location.pathname + address(["topic", topic, "records"], { partition, offset, record: id, ...formats });
  const tools = h("div", { class: "tools" });
  const draw = (): void => update(top, loaded(record, (found) => [
    found.transaction && found.transaction !== "committed" && notice("warn", TRANSACTIONS[found.transaction]),
    deadLetterOrigin(found), decodeWarning("key", found.key), details(topic, found, readers, formats)]));
  place.replaceChildren(
    h("div", { class: "title" }, h("h2", {}, `${topic}-${partition}, offset ${offset}`), button("Close", close)), tools, top, bottom);
  void once<KafkaRecord>(target(["topics", topic, "records", partition, offset ?? ""], formats), signal, (result) => {
    record = result;
    draw();
    const found = result.value;
    if (!found) return;
    const save = (format: "json" | "csv"): void => download(`${topic}-${partition}-${offset}`, format, topic, [found]);
    tools.append(
      button("Copy value", () => copyText(found.value ? content(found.value).text : "", "Copied the value.")),
      button("Copy link", () => copyText(url, "Copied the link.")),
      button("JSON", () => save("json"), { class: "download", title: "Download this record as JSON" }),
      button("CSV", () => save("csv"), { class: "download", title: "Download this record as CSV" }), sendAgain(topic, found), status);
    update(bottom, found.value && valueView(found.value));
  });
  void once<Readers>(target(["topics", topic, "groups"], { partition, offset }), signal, (result) => {
    readers = result;
    draw();
  });
}
