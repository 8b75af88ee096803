// The parts that several views share.

import type { Result } from "./api";
import { Attributes, Child, h, svg } from "./dom";
import { sentence } from "./format";
import { address, amendRoute, Parameters } from "./route";

export function link(path: (string | number)[], text: Child, parameters: Parameters = {}): HTMLElement {
  return h("a", { href: address(path, parameters) }, text);
}

export function recordLink(topic: string, partition: number, offset: number, text: Child): HTMLElement {
  return link(["topic", topic, "records"], text, { partition, offset, record: `${partition}:${offset}` });
}

export function button(text: string, click: (event: Event) => void, attributes: Attributes = {}): HTMLElement {
  return h("button", { type: "button", "data-key": text, click, ...attributes }, text);
}

export function notice(level: "good" | "warn" | "bad", ...children: Child[]): HTMLElement {
  return h("div", { class: `notice ${level}` }, children);
}

export function note(...children: Child[]): HTMLElement {
  return h("p", { class: "quiet" }, children);
}

/** Shows a result's value, its error, or that it is loading. */
export function loaded<T>(result: Result<T>, view: (value: T) => Child): Child {
  const { value, error } = result;
  // The banner reports a node that does not answer.
  const isReported = error?.status === 0 && value !== undefined;
  return [
    error && !isReported && notice(error.status === 403 ? "warn" : "bad", error.status === 502 && "The cluster reports an error: ", sentence(error.message)),
    value !== undefined ? view(value) : !error && h("p", { class: "loading", role: "status" }, "Loading…"),
  ];
}

export interface Column<T> {
  head: string;
  cell: (row: T) => Child;
  /** `number` aligns to the right, `grow` takes the spare width, and `optional` disappears on narrow screens. */
  style?: string;
  /** Makes the column sortable. Numbers sort downwards. */
  order?: (row: T) => number | string;
}

/** The column by which a table is sorted. It is also a parameter of the URL. */
export interface Sorting {
  head: string;
  changed: () => void;
}

export function table<T>(columns: Column<T>[], rows: T[], attributes: (row: T) => Attributes, sorting?: Sorting): HTMLElement {
  const order = columns.find((column) => column.head === sorting?.head)?.order;
  const compare = (a: number | string, b: number | string): number => (typeof a === "number" ? Number(b) - a : a.localeCompare(String(b)));
  const sorted = order ? [...rows].sort((a, b) => compare(order(a), order(b))) : rows;
  const head = (column: Column<T>): HTMLElement => {
    const sort = (): void => {
      sorting!.head = column.head;
      amendRoute({ sort: column.head });
      sorting!.changed();
    };
    const direction = column.style?.includes("number") ? "descending" : "ascending";
    return h("th", { scope: "col", class: column.style, "aria-sort": column.head === sorting?.head && direction },
      sorting && column.order ? button(column.head, sort) : column.head);
  };
  const row = (item: T): HTMLElement => h("tr", attributes(item), columns.map((column) => h("td", { class: column.style }, column.cell(item))));
  return h("div", { class: "table" }, h("table", {}, h("thead", {}, h("tr", {}, columns.map(head))), h("tbody", {}, sorted.map(row))));
}

/** Draws a share between 0 and 1. The content security policy forbids inline styles, so this is an SVG. */
export function bar(share: number, style: string): SVGElement {
  const width = `${(100 * Math.min(Math.max(share, 0), 1)).toFixed(1)}%`;
  return svg("svg", { class: `bar ${style}`, "aria-hidden": "true" }, svg("rect", { width, height: "100%" }));
}

export function facts(rows: ([string, Child] | false)[]): HTMLElement {
  return h("dl", { class: "facts" }, rows.map((row) => row && h("div", { "data-key": row[0] }, h("dt", {}, row[0]), h("dd", {}, row[1]))));
}

/** A filter that applies while the visitor types. `start` shows the list for a text, until its signal aborts. */
export function nameFilter(label: string, text: string, signal: AbortSignal, start: (text: string, signal: AbortSignal) => void): HTMLElement {
  let current = new AbortController();
  let timer = 0;
  const restart = (): void => {
    current.abort();
    current = new AbortController();
    amendRoute({ q: field.value });
    start(field.value, current.signal);
  };
  const input = (): void => {
    clearTimeout(timer);
    timer = window.setTimeout(restart, 250);
  };
  const field = h("input", { type: "search", name: "q", value: text, placeholder: label, "aria-label": label, autocomplete: "off", input });
  signal.addEventListener("abort", () => {
    clearTimeout(timer);
    current.abort();
  });
  start(text, current.signal);
  return field;
}
