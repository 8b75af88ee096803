// Shows the view that the URL names. A view stops its requests and streams when its signal aborts.

import { get, live } from "./api";
import type { Pages, Visitor, Why } from "./data";
import { h, update } from "./dom";
import { addPages, leaveView, visitor } from "./header";
import { currentRoute } from "./route";
import { clusterView, nodeView } from "./views/cluster";
import { timeline } from "./views/events";
import { groupsView, groupView } from "./views/groups";
import { mirrorsView } from "./views/mirrors";
import { topicsView, topicView } from "./views/topics";
import { loaded, notice } from "./widgets";

const PAGES_REFRESH_MS = 30_000;

const main = document.getElementById("main")!;
let view = new AbortController();

function showView(): void {
  view.abort();
  view = new AbortController();
  leaveView();
  main.replaceChildren();
  const [route, { signal }] = [currentRoute(), view];
  const [page, name = ""] = route.path;
  document.title = name ? `${name} · Zwirn` : "Zwirn";
  for (const item of document.querySelectorAll<HTMLAnchorElement>("header nav a")) {
    item.ariaCurrent = [`#/${page}`, `#/${page}s`].includes(item.hash) ? "page" : null;
  }
  if (page === "") clusterView(main, signal);
  else if (page === "topics") topicsView(main, route, signal);
  else if (page === "topic" && name) topicView(main, route, signal);
  else if (page === "groups") groupsView(main, route, signal);
  else if (page === "group") groupView(main, name, route, signal);
  else if (page === "mirrors") mirrorsView(main, route, signal);
  else if (page === "node") nodeView(main, name, signal);
  else if (page === "why") live<{ why: Why }>({ why: "why" }, signal, ({ why }) => update(main, h("h1", {}, "Events and their causes"), loaded(why, timeline)));
  else update(main, notice("bad", "This page does not exist."));
}

/** The header reports a failure of this request. */
function readPages(): void {
  if (!document.hidden) get<Pages>("pages").then(addPages, () => {});
}

async function start(): Promise<void> {
  Object.assign(visitor, await get<Visitor>("visitor").catch(() => ({})));
  addEventListener("hashchange", () => {
    showView();
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  });
  showView();
  readPages();
  setInterval(readPages, PAGES_REFRESH_MS);
}

// The slash key moves the focus to the search field.
addEventListener("keydown", (event) => {
  const input = main.querySelector<HTMLInputElement>("input[type=search]");
  if (event.key === "/" && input && !(event.target instanceof HTMLInputElement)) {
    event.preventDefault();
    input.select();
    input.focus();
  }
});
void start();
