// The form of a change.

import { showOutcome } from "./changes";
import { Child, formValues, h } from "./dom";

export type Values = Record<string, string>;

export interface Field {
  name: string;
  label: string;
  value?: string;
  placeholder?: string;
  /** An input's type, or `lines` for a text area. */
  type?: string;
  options?: [string, string][];
  list?: string[];
  required?: boolean;
  /** A field that the other values make meaningless is hidden, so nothing that the visitor sees is ignored. */
  appliesIf?: (values: Values) => boolean;
}

export interface Form {
  title: string;
  about?: Child;
  fields: Field[];
  verb: string;
  isDangerous?: boolean;
  /** Returns a sentence that says what it has done, or `null` if the visitor has cancelled. */
  submit: (values: Values) => Promise<Child>;
}

function control({ name, value = "", placeholder, type = "text", options, list, required }: Field): Child {
  if (options) return h("select", { name }, options.map(([value, text]) => h("option", { value }, text)));
  const common = { name, placeholder, required, autocomplete: "off", spellcheck: "false" };
  if (type === "lines") return h("textarea", { ...common, rows: "3" }, value);
  return [
    h("input", { ...common, type, value, min: type === "number" && "0", step: type === "datetime-local" && "1", list: list && `${name}-known` }),
    list && h("datalist", { id: `${name}-known` }, list.map((value) => h("option", { value }))),
  ];
}

export function changeForm({ title, about, fields, verb, isDangerous, submit }: Form): HTMLElement {
  const [status, trigger] = [h("p", { role: "status" }), h("button", { class: isDangerous && "danger" }, `${verb}…`)];
  const labels = fields.map((field) => h("label", { class: field.type === "lines" && "whole" }, field.label, control(field)));
  const adapt = (): void => {
    const values = Object.fromEntries(new FormData(form)) as Values;
    fields.forEach(({ appliesIf }, at) => {
      labels[at].hidden = appliesIf?.(values) === false;
      labels[at].firstElementChild!.toggleAttribute("disabled", labels[at].hidden);
    });
  };
  const send = (event: Event): void => {
    const values = formValues(event);
    void showOutcome(status, trigger, () => submit(values));
  };
  const form: HTMLFormElement = h("form", { submit: send, change: adapt }, labels, trigger);
  adapt();
  return h("section", { class: "action" }, h("h3", {}, title), about && h("p", { class: "quiet" }, about), form, status);
}

/** Returns `undefined` for an empty field. JSON would turn a `NaN` into `null`, which the API takes for "all" or "the default". */
export function integer(text: string): number | undefined {
  if (text.trim() === "") return undefined;
  if (!/^\s*\d+\s*$/.test(text) || !Number.isSafeInteger(Number(text))) throw new Error(`${text} is not a whole number`);
  return Number(text);
}

/** Splits lines of the form `name=value`. The value keeps its spaces. */
export function pairs(text: string): [string, string][] {
  return text.split(/\r?\n/).filter((line) => line.trim() !== "").map((line) => {
    const at = line.indexOf("=");
    if (at < 1) throw new Error(`the line "${line}" does not have the form name=value`);
    return [line.slice(0, at).trim(), line.slice(at + 1)];
  });
}
