// The header's state of the connection, and the links to the other nodes' pages. The links are kept, because they are
// needed when this node no longer answers.

import type { Pages, Visitor } from "./data";
import { Child, h, update } from "./dom";

type Connection = "reachable" | "live" | "lost";

export const visitor: Visitor = { user: null, may_write: false, node: null };
const pages = new Map<number, string>();
let connection: Connection = "reachable";
let mayBeOutdated = false;

/** Notes whether a result comes from a broker that is cut off from the cluster. */
export function setOutdated(result: object): void {
  const first: { may_be_outdated?: boolean } | undefined = Array.isArray(result) ? result[0] : result;
  if (first) mayBeOutdated = first.may_be_outdated === true;
  render();
}

export function setConnection(state: Connection): void {
  if (state !== "reachable" || connection !== "live") connection = state;
  render();
}

export function leaveView(): void {
  if (connection === "live") connection = "reachable";
  render();
}

export function addPages(found: Pages): void {
  for (const { node, url } of found.pages) if (/^https?:\/\//.test(url)) pages.set(node, url);
  render();
}

function render(): void {
  const others = [...pages].filter(([node]) => node !== visitor.node).sort(([a], [b]) => a - b);
  const links = (prefix: string, max: number): Child[] => others.slice(0, max).map(([node, url]) =>
    [" ", h("a", { href: url.split("#")[0] + location.hash, "data-key": String(node), title: `The page of node ${node}` }, prefix, node)]);
  update(document.getElementById("state")!,
    connection === "live" && h("span", { class: "live" }, "live"),
    visitor.user && h("span", { class: "user" }, visitor.user),
    visitor.node !== null && h("span", { class: "served" }, `node ${visitor.node}`),
    others.length > 0 && h("span", { class: "peers" }, "also on", links("", 6)));
  const elsewhere = others.length > 0 && [" Continue on", links("node\u00a0", 20)];
  update(document.getElementById("banner")!, connection === "lost" && h("p", { class: "notice bad" },
    h("strong", {}, visitor.node === null ? "This node does not answer." : `Node ${visitor.node}, which serves this page, does not answer.`),
    " The data below is no longer current.", elsewhere),
  connection !== "lost" && mayBeOutdated && h("p", { class: "notice bad" },
    h("strong", {}, "This node has lost the controller, and other brokers do not answer."), " The data below may be outdated.", elsewhere));
}
