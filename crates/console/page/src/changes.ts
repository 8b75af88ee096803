// Every change goes through `propose`: a dry run first, then a dialog with the old and new values, and only then the change.

import { act, asError } from "./api";
import { visible } from "./content";
import type { ChangeReport, ChangeValue } from "./data";
import { Child, formValues, h, update } from "./dom";
import { number, sentence } from "./format";
import { target } from "./route";
import { withUnit } from "./units";
import { button, Column, note, notice, table } from "./widgets";

export interface Proposal {
  method: "POST" | "DELETE";
  path: string[];
  body?: object;
  /** The label of the button that makes the change. */
  verb: string;
}

type Row = ChangeReport["changes"][0];

function shown(subject: string, value: ChangeValue): Child {
  if (value === null) return h("span", { class: "quiet" }, "none");
  if (typeof value !== "string") return Array.isArray(value) ? value.join(", ") : number(value);
  const readable = withUnit(subject, value);
  return value === "" ? h("span", { class: "quiet" }, "empty") : [h("code", {}, visible(value)), readable && ` (${readable})`];
}

function preview({ summary, changes, change_count: total, warnings }: ChangeReport): Child {
  const columns: Column<Row>[] = [{ head: "What", style: "fluid", cell: (row) => visible(row.subject) }];
  if (changes.some((row) => row.old !== null)) columns.push({ head: "Now", style: "fluid", cell: (row) => shown(row.subject, row.old) });
  columns.push({ head: "Afterwards", style: "fluid", cell: (row) => shown(row.subject, row.new) });
  return [
    h("h2", { id: "proposal" }, summary),
    changes.length > 0 && table(columns, changes, () => ({})),
    total > changes.length && note(`${number(total - changes.length)} more changes are not listed.`),
    warnings.length > 0 && notice("warn", warnings.map((warning) => h("p", {}, warning))),
  ];
}

/** Returns the report of the change, or `null` if the visitor cancels it or has gone to another view. A refused dry run throws. */
export async function propose({ method, path, body, verb }: Proposal): Promise<ChangeReport | null> {
  const origin = location.hash.split("?")[0];
  const hasLeft = (): boolean => location.hash.split("?")[0] !== origin;
  const plan = await act<ChangeReport>(method, target(path, { dry_run: 1 }), body);
  if (hasLeft()) return null;
  let report: ChangeReport | null = null;
  const status = h("p", { role: "status", class: "bad" });
  const apply = h("button", { class: plan.confirm === undefined ? "primary" : "danger" }, verb);
  const cancel = button("Cancel", () => dialog.close(), { autofocus: plan.confirm === undefined });
  let running = Promise.resolve();
  const change = async (confirm: string | undefined): Promise<void> => {
    apply.disabled = true;
    cancel.toggleAttribute("disabled", true);
    try {
      report = await act<ChangeReport>(method, target(path, { confirm }), plan.body ?? body);
      dialog.close();
    } catch (error) {
      // A part of the change may have happened, so another attempt needs a new dry run.
      const { message, status: code } = asError(error);
      update(status, sentence(message), code === 0 && " The change may or may not have been made.");
      update(cancel, "Close");
      cancel.toggleAttribute("disabled", false);
    }
  };
  const submit = (event: Event): void => {
    const { confirm } = formValues(event);
    if (confirm === plan.confirm) running = change(confirm);
    else update(status, `The name is ${plan.confirm}.`);
  };
  // Escape must not close the record below the dialog as well.
  const keydown = (event: Event): void => event.stopPropagation();
  const stayWhileRunning = (event: Event): void => {
    if (cancel.hasAttribute("disabled")) event.preventDefault();
  };
  const dialog: HTMLDialogElement = h("dialog", { "aria-labelledby": "proposal", keydown, cancel: stayWhileRunning }, preview(plan),
    h("form", { submit },
      plan.confirm !== undefined && h("label", { class: "grow" }, `Type ${plan.confirm} to confirm`, h("input", { name: "confirm", autocomplete: "off", spellcheck: "false", autofocus: true })),
      apply, cancel), status);
  const leave = (): void => dialog.close();
  addEventListener("hashchange", leave);
  document.body.append(dialog);
  dialog.showModal();
  await new Promise((done) => dialog.addEventListener("close", done));
  await running;
  removeEventListener("hashchange", leave);
  dialog.remove();
  return hasLeft() ? null : report;
}

/** Shows the result of `work` in `status`. `work` returns a sentence about what it has done, or `null` if it was cancelled. */
export async function showOutcome(status: HTMLElement, trigger: HTMLElement, work: () => Promise<Child>): Promise<void> {
  if (trigger.ariaBusy) return;
  trigger.ariaBusy = "true";
  status.className = "quiet";
  update(status, "…");
  try {
    update(status, await work());
    status.className = "good";
  } catch (error) {
    update(status, sentence(asError(error).message));
    status.className = "bad";
  }
  trigger.ariaBusy = null;
}
