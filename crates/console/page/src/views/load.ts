// Traffic, sizes and disk space.

import type { Disk, Load, TopicLoad, Traffic } from "../data";
import { Child, h } from "../dom";
import { duration, number, rate, size } from "../format";
import { bar, Column, link, note, table } from "../widgets";

const HOUR_MS = 3_600_000;
const TRUSTED_MS = 600_000;

export function traffic({ bytes_in, bytes_out }: Traffic): HTMLElement {
  return h("p", { class: "traffic" }, h("span", {}, h("small", {}, "in "), rate(bytes_in)), h("span", {}, h("small", {}, "out "), rate(bytes_out)));
}

export function disk(dir: Disk, isDetailed: boolean): HTMLElement {
  const [used, left] = [1 - dir.free / dir.total, dir.full_in_ms ?? Infinity];
  // A forecast from the first minutes raises an alarm only if it is urgent.
  const alarming = dir.measured_ms >= TRUSTED_MS || left < HOUR_MS ? left : Infinity;
  const level = dir.is_full || used > 0.95 || alarming < 6 * HOUR_MS ? "bad" : used > 0.85 || alarming < 7 * 24 * HOUR_MS ? "warn" : "quiet";
  const forecast = dir.is_full ? "full, refusing records" : left < Infinity ? `full in ${duration(left)}` : dir.measured_ms > 0 ? "not filling up" : "no forecast yet";
  const basis = dir.measured_ms > 0 && `The forecast is based on the last ${duration(dir.measured_ms)}.`;
  return h("div", { class: "disk", "data-key": dir.path, title: `${dir.path}. ${basis || ""}` },
    isDetailed && h("code", {}, dir.path), bar(used, level),
    h("p", { class: level }, `${size(dir.free)} free of ${size(dir.total)}, ${forecast}`),
    isDetailed && note(`Replicas take ${size(dir.logs)}. `, basis));
}

/** Returns the columns of a topic's load, for rows of any kind. */
export function loadColumns<T>(of: (row: T) => TopicLoad | undefined): Column<T>[] {
  const column = (head: string, style: string, value: (load: TopicLoad) => number, show: (value: number) => string): Column<T> => ({
    head,
    style,
    cell: (row) => {
      const load = of(row);
      return h("span", { class: load && value(load) > 0 ? "" : "quiet" }, load ? show(value(load)) : "–");
    },
    order: (row) => {
      const load = of(row);
      return load ? value(load) : -1;
    },
  });
  return [
    column("Size", "number", (load) => load.bytes, size),
    column("In", "number", (load) => load.traffic.bytes_in, rate),
    column("Out", "number optional", (load) => load.traffic.bytes_out, rate),
    column("Records/s", "number optional", (load) => load.traffic.records_in, (value) => number(value >= 10 ? Math.round(value) : value)),
  ];
}

export function busiestTopics(load: Load, columns: number): HTMLElement {
  const name: Column<TopicLoad> = { head: "Topic", style: "grow", cell: (topic) => link(["topic", topic.name], topic.name) };
  return table([name, ...loadColumns<TopicLoad>((topic) => topic).slice(0, columns)], load.topics, (topic) => ({ "data-key": topic.name }));
}

export function loadGaps(load: Load | undefined): Child {
  if (!load || load.missing.length === 0) return null;
  return note(load.nodes.length === 0 ? "Traffic and sizes need DESCRIBE on the cluster." : `Traffic and sizes lack broker ${load.missing.join(", ")}, which reports none.`);
}
