// A topic's records: the search form, the search's progress and its matches.

import { asError, get } from "../api";
import { content, download, excerpt, isComplete, matchPattern, unescaped } from "../content";
import type { Bytes, KafkaRecord } from "../data";
import { Child, formValues, h, update } from "../dom";
import { clock, count, localTime, number, sentence, size, timeZone } from "../format";
import { address, amendRoute, Parameters, target } from "../route";
import { LIST_MAX, recordId, Search } from "../search";
import { bar, button, Column, loaded, notice, table } from "../widgets";
import { schemaLabel, showRecord } from "./record";

type Query = Record<string, string>;

/** The parameter of each kind of search, its label and an example. */
const MODES = [["q", "any text", "In key, value or headers"], ["key", "the exact key", "customer-7"], ["field", "a JSON field", "customer.id=7 or state!=paid"]];
const RANGES = [["", "any time"], ["5", "the last 5 minutes"], ["60", "the last hour"], ["1440", "the last 24 hours"], ["10080", "the last 7 days"], ["range", "a time range…"]];
const ORDERS = [["", "newest first"], ["oldest", "oldest first"]];
const FORMATS = [["", "auto"], ...["text", "hex", "short", "int", "long", "float", "double", "schema", "consumer-offsets", "transaction-state", "share-group-state"].map((name) => [name, name])];
const PREVIEW_CHARACTERS = 240;

function select(name: string, options: string[][], chosen: string, change: () => void): HTMLSelectElement {
  return h("select", { name, change }, options.map(([value, label]) => h("option", { value, selected: value === chosen }, label)));
}

/** The URL holds absolute times, so that a link means the same range later and in another time zone. */
function searchForm(topic: string, query: Query, rerun: () => void): HTMLElement {
  const timeField = (name: string, label: string): HTMLElement => {
    const value = query[name] ? localTime(Number(query[name])).slice(0, 19).replace(" ", "T") : "";
    return h("label", {}, `${label} (${timeZone})`, h("input", { name, type: "datetime-local", step: "1", value }));
  };
  const adapt = (): void => {
    text.placeholder = MODES.find(([name]) => name === mode.value)![2];
    times.forEach((field) => (field.hidden = range.value !== "range"));
    offset.hidden = partition.value === "";
    [offsetLabel.textContent, offsetField.placeholder] = order.value ? ["From offset", "the start"] : ["Up to offset", "the end"];
  };
  const apply = (): void => {
    adapt();
    form.requestSubmit();
  };
  const order = select("order", ORDERS, query.order ?? "", apply);
  const format = (name: string, label: string): HTMLElement => h("label", { class: "format" }, label, select(name, FORMATS, query[name] ?? "", apply));
  const mode = select("mode", MODES, MODES.find(([name]) => query[name])?.[0] ?? "q", adapt);
  const text = h("input", { name: "text", type: "search", value: query[mode.value] ?? "", autocomplete: "off", spellcheck: "false" });
  const range = select("range", RANGES, query.from || query.to ? "range" : "", adapt);
  // A range that the visitor has just chosen keeps its name.
  if (Date.now() - Number(query.from) - Number(query.last) * 60_000 < 60_000) range.value = query.last;
  const times = [timeField("from", "From"), timeField("to", "Before")];
  const partition = h("input", { name: "partition", type: "number", min: "0", placeholder: "all", value: query.partition ?? "", input: adapt });
  const [offsetLabel, offsetField] = [h("span"), h("input", { name: "offset", type: "number", min: "0", value: query.offset ?? "" })];
  const offset = h("label", {}, offsetLabel, offsetField);
  const submit = (event: Event): void => {
    const values = formValues(event);
    const time = (name: string): number | null => (values[name] ? new Date(values[name]).getTime() : null);
    const recent = values.range ? { from: Date.now() - Number(values.range) * 60_000, last: values.range } : {};
    const { order, key_format, value_format } = values;
    const parameters: Parameters = { [values.mode]: values.text, partition: values.partition, offset: values.partition && values.offset, order, key_format, value_format };
    const next = address(["topic", topic, "records"], { ...parameters, ...(values.range === "range" ? { from: time("from"), to: time("to") } : recent) });
    if (next !== location.hash) history.pushState(null, "", next);
    rerun();
  };
  adapt();
  const form = h("form", { class: "search", role: "search", submit },
    h("label", {}, "Find", mode), h("label", { class: "grow" }, "Search for", text), h("label", {}, "Partition", partition), offset,
    h("label", {}, "Written in", range), times, h("label", {}, "Order", order), format("key_format", "Keys as"), format("value_format", "Values as"),
    h("button", { class: "primary" }, "Search"));
  return form;
}

function preview(bytes: Bytes | null, pattern?: RegExp): Child {
  if (!bytes) return h("em", { class: "quiet" }, "null");
  const { text, format } = content(bytes);
  const tag = format === "hex" && !bytes.decoded ? schemaLabel(bytes) || "binary" : format !== "text" && format;
  const isUndecoded = bytes.decode_error !== undefined && !bytes.decoded && !schemaLabel(bytes);
  return [(isUndecoded || tag) && h("span", { class: "tag", title: bytes.decode_error }, isUndecoded ? "not decoded" : tag), h("code", {}, excerpt(unescaped(text), PREVIEW_CHARACTERS, pattern))];
}

/** A dead letter has no value unless its group copies records, so its origin stands in. */
function valuePreview({ value, dead_letter: origin, transaction }: KafkaRecord, pattern?: RegExp): Child {
  const state = transaction && transaction !== "committed" && (transaction === "aborted" ? "aborted" : `transaction ${transaction}`);
  return [
    state && [h("span", { class: "tag outcome" }, state), " "],
    origin && [h("span", { class: "tag" }, "dead letter"), " "],
    origin && !value ? `${origin.topic}-${origin.partition}, offset ${origin.offset}` : preview(value, pattern),
  ];
}

function headline(search: Search, isFiltered: boolean): string {
  const { length } = search.records;
  if (length > 0) return `${isFiltered ? count(length, "match", "matches") : count(length, "record")}, ${search.isOldestFirst ? "oldest" : "newest"} first.`;
  if (search.last?.cursor) return "No match yet.";
  if (search.hasGaps) return isFiltered ? "The search is incomplete, and has found nothing." : "The records could not be read.";
  return isFiltered ? "No match." : "No records.";
}

/** The node knows only the offsets that remain. Transaction markers and compaction make them more than the records. */
function progress(search: Search, isFiltered: boolean): Child {
  const { last, searched } = search;
  if (!last) return search.isRunning ? h("span", { class: "loading" }, "Searching…") : !search.error && "The search was stopped.";
  const total = searched + last.remaining;
  const isWhole = last.remaining === 0 && !search.hasGaps && total > 1;
  const extent = last.remaining > 0 ? `${number(searched)} of up to ${count(total, "record")}` : `${isWhole ? "all " : ""}${count(total, "record")}`;
  const reached = last.reached_ms === null ? "" : `, ${search.isOldestFirst ? "up" : "back"} to ${clock(last.reached_ms)}`;
  return [
    h("strong", {}, headline(search, isFiltered)),
    total > 0 && ` Searched ${extent} (${size(search.bytes)})${reached}.`,
    last.remaining === 0 && last.remaining_late > 0 && ` Up to ${count(last.remaining_late, "record")} after the range could still have an earlier timestamp.`,
    last.remaining > 0 && isFiltered && bar(searched / total, "progress"),
  ];
}

function warnings(search: Search, topic: string): Child {
  const reasons = [...search.unsearched].slice(0, 3).map(([partition, why]) => `${topic}-${partition}: ${why}`).join("; ");
  return [
    search.error && loaded({ error: search.error }, () => null),
    search.unsearchedCount > 0 && notice("warn", `The search skipped records in ${count(search.unsearchedCount, "partition")}. ${sentence(reasons)}`),
    search.undecoded.count > 0 && notice("warn", `The search could not decode ${count(search.undecoded.count, "record")}: ${search.undecoded.error}.`),
    search.skipped > 0 && notice("warn", `Records arrive faster than the page can show them, so it skipped ${number(search.skipped)}.`),
    search.isTrimmed && notice("warn", `The list keeps the newest ${number(LIST_MAX)} records. Search again to see older ones.`),
  ];
}

/** The list has only the beginning of long records, so an export reads those again. */
async function exportAll(topic: string, records: KafkaRecord[], format: "json" | "csv", formats: Parameters, signal: AbortSignal): Promise<void> {
  const whole: KafkaRecord[] = [];
  for (const record of [...records]) {
    whole.push(isComplete(record) ? record : await get(target(["topics", topic, "records", record.partition, record.offset], formats), signal));
  }
  download(topic, format, topic, whole);
}

/** The arrow keys move through the list and open each record. */
function moveSelection(event: Event): void {
  const { key, currentTarget } = event as KeyboardEvent;
  const row = currentTarget as HTMLElement;
  const next = (key === "ArrowDown" ? row.nextElementSibling : key === "ArrowUp" ? row.previousElementSibling : null)?.querySelector("button");
  if (!next) return;
  event.preventDefault();
  next.focus();
  next.click();
}

const columns = (pattern?: RegExp): Column<KafkaRecord>[] => [
  { head: "Partition", style: "number", cell: (record) => record.partition },
  { head: "Offset", style: "number", cell: (record) => h("button", { class: "link", "aria-label": `Open partition ${record.partition}, offset ${record.offset}` }, number(record.offset)) },
  { head: "Time", cell: (record) => h("time", { title: `${localTime(record.timestamp)} ${timeZone}` }, clock(record.timestamp)) },
  { head: "Key", style: "key", cell: (record) => preview(record.key, pattern) },
  { head: "Value", style: "grow clip", cell: (record) => valuePreview(record, pattern) },
];

function showResults(place: HTMLElement, topic: string, query: Query, signal: AbortSignal): void {
  const [status, list, panel] = [h("div"), h("div", { class: "matches" }), h("aside", { class: "record", "aria-label": "Record", hidden: true })];
  const { q, key, field, partition, offset, from, to, order, key_format, value_format } = query;
  const [formats, shownColumns] = [{ key_format, value_format }, columns(matchPattern(q, field))];
  let opened = "";
  let reading = new AbortController();
  const open = (id: string): void => {
    const before = opened;
    reading.abort();
    [opened, reading, panel.hidden] = [id, new AbortController(), id === ""];
    amendRoute({ record: id });
    if (id) showRecord(panel, topic, id, formats, reading.signal, () => open(""));
    draw();
    if (!id) list.querySelector<HTMLElement>(`tr[data-key="${CSS.escape(before)}"] button`)?.focus();
  };
  const save = (format: "json" | "csv"): void => void exportAll(topic, search.records, format, formats, signal).catch((error) => {
    search.error = asError(error);
    draw();
  });
  const follow = (): void => {
    search.setFollowing(!search.isFollowing);
    amendRoute({ follow: search.isFollowing ? 1 : null });
  };
  const draw = (): void => {
    const { records, isRunning } = search;
    const canContinue = !isRunning && !search.isTrimmed && (search.last ? search.last.cursor !== null : search.error?.status !== 404);
    const more = (text: string): Child => canContinue && button(text, () => void search.run());
    update(status, h("div", { class: "status" },
      h("p", { role: "status" }, progress(search, Boolean(q || key || field))),
      h("div", { class: "tools" },
        (isRunning || canContinue) && button(isRunning ? "Stop" : "Continue", () => (isRunning ? search.stop() : void search.run()), { "data-key": "run" }),
        search.last && !to && !offset && !search.isOldestFirst && button("Follow new records", follow, { "aria-pressed": String(search.isFollowing) }),
        records.length > 0 && (["json", "csv"] as const).map((format) =>
          button(format.toUpperCase(), () => save(format), { class: "download", title: "Download the listed records" })))),
      warnings(search, topic));
    const row = (record: KafkaRecord) => ({ "data-key": recordId(record), "aria-current": recordId(record) === opened && "true", click: () => open(recordId(record)), keydown: moveSelection });
    update(list, records.length > 0 && [table(shownColumns, records, row), more(search.isOldestFirst ? "Show newer records" : "Show older records")]);
  };
  const search = new Search(topic, { q, key, field, partition, offset, from, to, order, ...formats }, () => signal.aborted || draw());
  place.replaceChildren(status, h("div", { class: "split" }, list, panel));
  addEventListener("keydown", (event) => event.key === "Escape" && opened && open(""), { signal });
  signal.addEventListener("abort", () => {
    reading.abort();
    search.stop();
    search.setFollowing(false);
  });
  void search.run();
  if (query.follow && !search.isOldestFirst) search.setFollowing(true);
  if (query.record) open(query.record);
}

/** A new search replaces only the results, so the form keeps its focus. */
export function recordsView(place: HTMLElement, topic: string, query: () => Query, signal: AbortSignal): void {
  const results = h("div");
  let current = new AbortController();
  const run = (): void => {
    current.abort();
    current = new AbortController();
    showResults(results, topic, query(), current.signal);
  };
  signal.addEventListener("abort", () => current.abort());
  place.append(searchForm(topic, query(), run), results);
  run();
}
