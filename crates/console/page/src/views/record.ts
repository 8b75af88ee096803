// One record: its whole value, its headers, and the groups that have read it.

import { asError, once, Result } from "../api";
import { content, copy, download, formatted, visible } from "../content";
import type { Bytes, KafkaRecord, Readers } from "../data";
import { Child, h, update } from "../dom";
import { ago, count, localTime, number, sentence, timeZone } from "../format";
import { sendAgain } from "../produce";
import { address, target } from "../route";
import { button, facts, link, loaded, note, notice } from "../widgets";
import { deadLetterOrigin, recordState } from "./share";

const HEADERS_MAX = 200;

function inline(bytes: Bytes | null): Child {
  return bytes ? h("code", {}, visible(content(bytes).text)) : h("em", { class: "quiet" }, "null");
}

function description(bytes: Bytes): string {
  const { format } = content(bytes);
  const schema = bytes.schema_id !== undefined && `schema id ${bytes.schema_id}`;
  return [format !== "text" && (format === "hex" ? "binary" : format), schema, count(bytes.size, "byte")].filter(Boolean).join(", ");
}

function readBy(readers: Readers, offset: number): Child {
  const groups = readers.groups.map((group) => h("li", { "data-key": group.name }, link(["group", group.name], group.name), " ",
    /^share$/i.test(group.kind) ? recordState(group) : group.committed !== null && group.committed > offset ? "has read it" : h("span", { class: "warn" }, group.is_unknown ? "has an unknown offset" : "not yet")));
  return [
    groups.length > 0 ? h("ul", { class: "plain" }, groups) : readers.unknown.length === 0 && "No group reads this topic.",
    readers.unknown.map((line) => note(line)),
  ];
}

function details(topic: string, record: KafkaRecord, readers: Result<Readers>): Child {
  const { key, value, headers } = record;
  const sameKey = key && key.size <= 500 && link(["topic", topic, "records"], "find this key", { key: content(key).text });
  const header = ({ name, value }: KafkaRecord["headers"][0]): Child => h("li", {}, h("code", { class: "json-name" }, visible(name)), ": ", inline(value));
  const more = record.header_count - Math.min(headers.length, HEADERS_MAX);
  return facts([
    ["Time", [localTime(record.timestamp), " ", h("span", { class: "quiet" }, timeZone, record.timestamp > 0 && `, ${ago(record.timestamp)}`)]],
    ["Key", [inline(key), " ", key?.schema_id !== undefined && h("span", { class: "quiet" }, `${description(key)} `), sameKey]],
    headers.length > 0 && ["Headers", h("ul", { class: "plain" }, headers.slice(0, HEADERS_MAX).map(header), more > 0 && h("li", {}, `and ${number(more)} more`))],
    ["Read by", loaded(readers, (found) => readBy(found, record.offset))],
    ["Value", value ? description(value) : record.dead_letter ? "null" : "null (a tombstone)"],
  ]);
}

function valueView(value: Bytes): Child {
  const shown = content(value);
  return [
    value.decode_error ? notice("warn", sentence(`the value is not decoded: ${value.decode_error}`))
      : value.schema_id !== undefined && !value.decoded && note("Set ", h("code", {}, "zwirn.console.schema.registry.url"), " to decode this value."),
    shown.isCut && notice("warn", "The page shows the first 16 MiB of this value."),
    h("pre", { class: "value", tabindex: "0", "aria-label": "Value" }, formatted(shown)),
  ];
}

/** `id` is `partition:offset`. */
export function showRecord(place: HTMLElement, topic: string, id: string, signal: AbortSignal, close: () => void): void {
  const [partition, offset] = id.split(":");
  const [top, status, bottom] = [h("div"), h("span", { class: "quiet", role: "status" }), h("div")];
  let record: Result<KafkaRecord> = {};
  let readers: Result<Readers> = {};
  const copyText = (text: string, done: string): void => {
    void copy(text).then(() => done, (error) => sentence(asError(error).message)).then((message) => update(status, message));
  };
  const url = location.origin + location.pathname + address(["topic", topic, "records"], { partition, offset, record: id });
  const tools = h("div", { class: "tools" });
  const draw = (): void => update(top, loaded(record, (found) => [deadLetterOrigin(found), details(topic, found, readers)]));
  place.replaceChildren(
    h("div", { class: "title" }, h("h2", {}, `${topic}-${partition}, offset ${offset}`), button("Close", close)), tools, top, bottom);
  void once<KafkaRecord>(target(["topics", topic, "records", partition, offset ?? ""]), signal, (result) => {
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
