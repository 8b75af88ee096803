// Formats numbers, sizes and times. Times are in the browser's time zone.

export function number(value: number | null | undefined): string {
  return value === null || value === undefined ? "–" : value.toLocaleString("en");
}

export function count(value: number, one: string, many = `${one}s`): string {
  return `${number(value)} ${value === 1 ? one : many}`;
}

/** Formats a sum from which parts may be missing. Such a sum is a lower bound, and says nothing if it is 0. */
export function atLeast(value: number | null, isPartial: boolean): string {
  return !isPartial ? number(value) : value ? `≥\u00a0${number(value)}` : "unknown";
}

export function size(bytes: number): string {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  for (; bytes >= 999.5 && unit < units.length - 1; unit++) bytes /= 1000;
  return `${bytes.toFixed(unit > 0 && bytes < 9.95 ? 1 : 0)}\u00a0${units[unit]}`;
}

export function rate(bytes: number): string {
  return `${size(bytes)}/s`;
}

export function duration(ms: number): string {
  const seconds = Math.round(ms / 1000);
  if (seconds < 90) return `${seconds}\u00a0s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)}\u00a0min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)}\u00a0h` : `${number(Math.round(seconds / 86400))}\u00a0days`;
}

export function ago(ms: number): string {
  const elapsed = Date.now() - ms;
  return elapsed < -60_000 ? `in ${duration(-elapsed)}` : `${duration(Math.max(elapsed, 0))} ago`;
}

/** Returns `2026-01-31 14:05:09.123`. A producer may set any timestamp, so one outside the years 1970 to 9999 stays a number. */
export function localTime(ms: number): string {
  if (!(ms >= 0 && ms < 2.5e14)) return ms === -1 ? "none" : String(ms);
  return new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 23).replace("T", " ");
}

/** Omits today's date and the milliseconds. */
export function clock(ms: number): string {
  return localTime(ms).replace(localTime(Date.now()).slice(0, 11), "").replace(/\.\d{3}$/, "");
}

export const timeZone: string = Intl.DateTimeFormat().resolvedOptions().timeZone;

export function sentence(text: string): string {
  return text.replace(/^(the|this|a|no|broker|node|topic|group|mirror|share|streams) /, (word) => word[0].toUpperCase() + word.slice(1)) + (/[.?]$/.test(text) ? "" : ".");
}

/** Names a client as `id at host`. Brokers write a slash before the host. */
export function clientAt(client: string, host: string): string {
  return `${client || "a client"} at ${host.replace(/^\//, "")}`;
}
