// The configuration of a topic or a node. The keys that are set come first.

import { once, Result } from "../api";
import { propose, showOutcome } from "../changes";
import type { Config } from "../data";
import { Child, formValues, h, update } from "../dom";
import { count } from "../format";
import { visitor } from "../header";
import { target } from "../route";
import { unitHint, withoutUnit, withUnit } from "../units";
import { button, Column, loaded, note, table } from "../widgets";

function value(config: Config): Child {
  if (config.is_secret) return h("em", { class: "quiet" }, "secret");
  const readable = withUnit(config.name, config.value ?? "");
  return readable ? [h("div", { class: "readable" }, readable), h("code", { class: "quiet" }, config.value)] : h("code", {}, config.value);
}

export function configTable(configs: Config[], valueCell: (config: Config) => Child = value): Child {
  const columns: Column<Config>[] = [
    { head: "Key", style: "wrap", cell: (config) => h("code", {}, config.name.split(/(?<=\.)/).map((part) => [part, h("wbr")])) },
    { head: "Value", style: "wrap", cell: valueCell },
    { head: "Source", style: "optional", cell: (config) => config.source },
    { head: "Meaning", style: "grow optional quiet", cell: (config) => config.meaning },
  ];
  const rows = (isDefault: boolean): Config[] => configs.filter((config) => (config.source === "default") === isDefault).sort((a, b) => a.name.localeCompare(b.name));
  const list = (some: Config[]): HTMLElement => table(columns, some, (config) => ({ "data-key": config.name }));
  const [set, defaults] = [rows(false), rows(true)];
  return [
    set.length > 0 ? list(set) : h("p", {}, "Every key has its default."),
    h("details", { class: "defaults", open: defaults.length < 100 }, h("summary", {}, `${count(defaults.length, "key has its", "keys have their")} default`), list(defaults)),
  ];
}

function editor(topic: string, config: Config, close: (isChanged: boolean) => void): HTMLElement {
  const { name } = config;
  const status = h("p", { role: "status" });
  const change = (wanted: () => string | null): void => void showOutcome(status, form, async () => {
    if (await propose({ method: "POST", path: ["topics", topic, "configs"], body: { [name]: wanted() }, verb: "Change" })) close(true);
    return null;
  });
  const submit = (event: Event): void => {
    const text = formValues(event).setting.trim();
    change(() => withoutUnit(name, text));
  };
  const keydown = (event: Event): void => {
    if ((event as KeyboardEvent).key === "Escape") close(false);
  };
  const [current, hint] = [config.value ?? "", unitHint(name)];
  // The unique key keeps `update` from reusing an earlier editor, whose status these handlers would not reach.
  const form: HTMLElement = h("form", { class: "editor", submit, keydown, "data-key": String(performance.now()) },
    h("input", { name: "setting", "aria-label": name, value: withUnit(name, current) ?? current, autocomplete: "off", spellcheck: "false" }),
    h("button", { class: "primary" }, "Change…"), config.source === "this topic" && button("Use the default…", () => change(() => null)),
    button("Cancel", () => close(false)), hint && note(`Units: ${hint}`), status);
  return form;
}

export function topicConfigView(place: HTMLElement, topic: string, signal: AbortSignal): void {
  let configs: Result<Config[]> = {};
  let edited = "";
  const edit = (name: string): void => {
    const focused = CSS.escape(name || edited);
    edited = name;
    draw();
    const control = place.querySelector<HTMLElement>(`tr[data-key="${focused}"] :is(input, button)`);
    control?.focus();
    if (control instanceof HTMLInputElement) control.select();
  };
  const close = (isChanged: boolean): void => {
    edit("");
    if (isChanged) read();
  };
  const cell = (config: Config): Child => (config.name === edited ? editor(topic, config, close)
    : h("div", { class: "setting" }, h("div", {}, value(config)), button("Edit", () => edit(config.name), { class: "link", "aria-label": `Edit ${config.name}` })));
  const draw = (): void => update(place, loaded(configs, (found) => configTable(found, visitor.may_write ? cell : value)));
  const read = (): void => void once<Config[]>(target(["topics", topic, "configs"]), signal, (result) => {
    configs = result;
    draw();
  });
  read();
}
