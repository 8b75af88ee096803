// Shows and exports the keys and values of records. Nothing here parses a number, and copies and exports keep strings exactly as written.

import type { Bytes, KafkaRecord } from "./data";
import { Child, h } from "./dom";

/** A longer value is indented but not coloured, because each colour is an element. */
const COLOURED_MAX = 200_000;
const INDENT_MAX = 40;
/** An excerpt begins this many characters before its match. */
const EXCERPT_LEAD = 12;

export interface Content {
  text: string;
  /** `text`, `hex`, or the name of the decoder. */
  format: string;
  isCut: boolean;
}

function hasControlCharacters(text: string): boolean {
  return /(?![\t\n\r])\p{Cc}/u.test(text);
}

export function content(bytes: Bytes): Content {
  if (bytes.decoded) return { text: bytes.decoded.text ?? "", format: bytes.format ?? "text", isCut: bytes.decoded.is_cut };
  // Binary data is often valid UTF-8 as well. A zero byte gives it away.
  if (bytes.text !== undefined && !bytes.text.includes("\0")) return { text: bytes.text, format: "text", isCut: bytes.is_cut };
  const hex = bytes.hex ?? Array.from(new TextEncoder().encode(bytes.text), (byte) => byte.toString(16).padStart(2, "0")).join("");
  return { text: hex, format: "hex", isCut: bytes.is_cut };
}

/** Replaces invisible control characters with their symbols, such as ␛. */
export function visible(text: string): string {
  const symbol = (c: string): string => (c < " " ? String.fromCharCode(0x2400 + c.charCodeAt(0)) : "\ufffd");
  return hasControlCharacters(text) ? text.replace(/(?![\t\n\r])\p{Cc}/gu, symbol) : text;
}

/** Replaces JSON's escapes of visible characters outside ASCII with those characters. Other text stays as it is. */
export function unescaped(text: string): string {
  if (!/^\s*["[{]/.test(text)) return text;
  return text.replace(/\\ud[89ab][\da-f]{2}\\ud[c-f][\da-f]{2}|\\u[\da-f]{4}|\\./gi, (escape) => {
    const character = escape[1] === "u" && escape.length > 2 ? String.fromCharCode(...escape.split(/\\u/i).slice(1).map((unit) => parseInt(unit, 16))) : "";
    return character > "\x7f" && /^[\p{L}\p{M}\p{N}\p{P}\p{S}]$/u.test(character) ? character : escape;
  });
}

/** Cuts a text to `length` characters around its first match, and marks the matches. */
export function excerpt(text: string, length: number, pattern?: RegExp): Child {
  const at = pattern ? text.search(pattern) : -1;
  const start = at > 2 * EXCERPT_LEAD ? at - EXCERPT_LEAD : 0;
  const pieces = pattern ? text.slice(start, start + length).split(pattern) : [text.slice(0, length)];
  return [start > 0 && "…", pieces.map((piece, index) => (index % 2 ? h("mark", {}, visible(piece)) : visible(piece)))];
}

/** Returns a pattern with one group that finds what a search has matched: its text, or the name of its field. */
export function matchPattern(text?: string, field?: string): RegExp | undefined {
  const literal = (part: string): string => part.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&");
  if (text) return new RegExp(`(${literal(text)}|${literal(JSON.stringify(text).slice(1, -1))})`, "iu");
  const [, path, operator, value] = /^(.*?)\s*(!?)=+\s*["']?(.*?)["']?\s*$/.exec(field ?? "") ?? [];
  const name = path?.split(/[.[\]"']/).filter((part) => !/^[\d*]*$/.test(part)).pop();
  return name ? new RegExp(`("${literal(name)}"\\s*:\\s*${operator ? "" : `"?${literal(value)}"?`})`, "u") : undefined;
}

function isJsonStructure(text: string): boolean {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

/** Splits valid JSON into its tokens. A regular expression for strings would overflow the stack on long ones. */
function tokens(json: string): string[] {
  const found: string[] = [];
  const next = /[{}[\],:"]|[^\s{}[\],:"]+/g;
  for (let match = next.exec(json); match; match = next.exec(json)) {
    let end = next.lastIndex;
    if (match[0] === '"') {
      while (json[end] !== '"') end += json[end] === "\\" ? 2 : 1;
      next.lastIndex = ++end;
    }
    found.push(json.slice(match.index, end));
  }
  return found;
}

/** Indents JSON, groups hexadecimal digits, and leaves other text as it is. */
export function formatted({ text, format }: Content): Child {
  if (format === "hex") return text.replace(/.{8}/g, "$& ");
  if (!isJsonStructure(text)) return visible(text);
  const all = tokens(text);
  const parts: (string | Node)[] = [];
  let depth = 0;
  const newline = (): string => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  all.forEach((token, at) => {
    if (token === "{" || token === "[") parts.push("}]".includes(all[at + 1]) ? token : (depth++, token + newline()));
    else if (token === "}" || token === "]") parts.push("{[".includes(all[at - 1]) ? token : (depth--, newline() + token));
    else if (token === ",") parts.push(`,${newline()}`);
    else if (token === ":") parts.push(": ");
    else if (token[0] === '"' && text.length <= COLOURED_MAX) parts.push(h("span", { class: all[at + 1] === ":" ? "json-name" : "json-string" }, unescaped(token)));
    else parts.push(unescaped(token));
  });
  return text.length <= COLOURED_MAX ? parts : parts.join("");
}

export function isComplete(record: KafkaRecord): boolean {
  const parts = [record.key, record.value, ...record.headers.map((header) => header.value)];
  return record.headers.length === record.header_count && parts.every((bytes) => !bytes || !content(bytes).isCut);
}

function exported(topic: string, record: KafkaRecord): Record<string, unknown> {
  const fields = (name: string, bytes: Bytes | null): object => {
    const shown = bytes && content(bytes);
    return { [name]: shown?.text ?? null, [`${name}_format`]: shown?.format ?? null };
  };
  const { partition, offset, timestamp } = record;
  const headers = record.headers.map(({ name, value }) => ({ name, ...fields("value", value) }));
  const time = timestamp < 0 ? null : new Date(timestamp).toJSON();
  return { topic, partition, offset, timestamp, time, ...fields("key", record.key), ...fields("value", record.value), headers, transaction: record.transaction ?? null };
}

/** Keys and values are strings, so that no reader of the file rounds their numbers. */
export function toJson(topic: string, records: KafkaRecord[]): string {
  return `${JSON.stringify(records.map((record) => exported(topic, record)), null, 2)}\n`;
}

/** An apostrophe keeps a spreadsheet from running a cell as a formula. */
function csvCell(value: unknown): string {
  if (value === null || typeof value === "number") return String(value ?? "");
  const text = typeof value === "string" ? value : JSON.stringify(value);
  const isFormula = /^[\t\r\n]|^[\s\p{C}]*[=+\-@＝＋－＠]/u.test(text) && !/^-\d+(\.\d+)?$/.test(text);
  return `"${isFormula ? "'" : ""}${text.replaceAll('"', '""')}"`;
}

export function toCsv(topic: string, records: KafkaRecord[]): string {
  const rows = records.map((record) => exported(topic, record));
  const lines = [Object.keys(rows[0] ?? {}).join(","), ...rows.map((row) => Object.values(row).map(csvCell).join(","))];
  // The byte order mark tells Excel that the file is UTF-8.
  return `\ufeff${lines.join("\r\n")}\r\n`;
}

export function download(name: string, format: "json" | "csv", topic: string, records: KafkaRecord[]): void {
  const blob = format === "json" ? new Blob([toJson(topic, records)], { type: "application/json" }) : new Blob([toCsv(topic, records)], { type: "text/csv" });
  const url = URL.createObjectURL(blob);
  h("a", { href: url, download: `${name}.${format}` }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/** The clipboard API exists only over HTTPS and on localhost. */
export async function copy(text: string): Promise<void> {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const fill = (event: ClipboardEvent): void => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", fill);
  if (!isCopied) throw new Error("the browser refused to copy");
}
