// The configuration of a topic or a node. The keys that are set come first.

import type { Config } from "../data";
import { Child, h } from "../dom";
import { count } from "../format";
import { Column, table } from "../widgets";

const COLUMNS: Column<Config>[] = [
  { head: "Key", style: "wrap", cell: (config) => h("code", {}, config.name.split(/(?<=\.)/).map((part) => [part, h("wbr")])) },
  { head: "Value", style: "wrap", cell: (config) => (config.is_secret ? h("em", { class: "quiet" }, "secret") : h("code", {}, config.value)) },
  { head: "Source", style: "optional", cell: (config) => config.source },
  { head: "Meaning", style: "grow optional quiet", cell: (config) => config.meaning },
];

export function configTable(configs: Config[]): Child {
  const rows = (isDefault: boolean): Config[] => configs.filter((config) => (config.source === "default") === isDefault).sort((a, b) => a.name.localeCompare(b.name));
  const list = (some: Config[]): HTMLElement => table(COLUMNS, some, (config) => ({ "data-key": config.name }));
  const [set, defaults] = [rows(false), rows(true)];
  return [
    set.length > 0 ? list(set) : h("p", {}, "Every key has its default."),
    h("details", { class: "defaults", open: defaults.length < 100 }, h("summary", {}, `${count(defaults.length, "key has its", "keys have their")} default`), list(defaults)),
  ];
}
