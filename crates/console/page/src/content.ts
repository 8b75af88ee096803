// Shows and exports the keys and values of records. Nothing here parses a number or a string, so both stay exactly as written.

import type { Bytes, KafkaRecord } from "./data";
import { Child, h } from "./dom";

/** A longer value is indented but not coloured, because each colour is an element. */
const COLOURED_MAX = 200_000;
const INDENT_MAX = 40;

export interface Content {
  text: string;
  /** `text`, `hex`, or the schema's format if the text is decoded JSON. */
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
    else if (token[0] === '"' && text.length <= COLOURED_MAX) parts.push(h("span", { class: all[at + 1] === ":" ? "json-name" : "json-string" }, token));
    else parts.push(token);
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
  return { topic, partition, offset, timestamp, time, ...fields("key", record.key), ...fields("value", record.value), headers };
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
