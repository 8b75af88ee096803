// The cluster's overview, and a node's page.

import { live, once } from "../api";
import type { Cluster, ClusterNode, Config, Groups, Load, Situation, Verdict, Why } from "../data";
import { Child, h, update } from "../dom";
import { ago, clock, count, sentence, size } from "../format";
import { target } from "../route";
import { link, loaded, note, notice } from "../widgets";
import { configTable } from "./configs";
import { timeline } from "./events";
import { groupsBehind } from "./groups";
import { busiestTopics, disk, loadGaps, traffic } from "./load";

function statement(situation: Situation, nodes: ClusterNode[], why: Why | undefined): HTMLElement {
  const [, step, command] = /^(.*?)(zwirn why.*)?$/s.exec(situation.next_step)!;
  // An earlier fencing does not explain why a broker is silent now.
  const causes = nodes.filter((node) => node.is_away).map(({ id }) => id).slice(0, 3).map((id) => why?.fencings[id]).map((cause) => cause && h("p", {}, sentence(cause.text), " ", h("span", { class: "quiet" }, ago(cause.at_ms))));
  const row = (name: string, ...text: Child[]): HTMLElement => h("div", {}, h("dt", {}, name), h("dd", {}, text));
  return h("section", { class: `notice situation ${situation.is_outage ? "bad" : "warn"}`, "aria-label": "Current problem" },
    h("h2", {}, situation.headline),
    h("dl", { class: "facts" },
      causes.some(Boolean) && row("Cause", causes),
      row("Now", situation.works, " ", situation.topics > 0 && link(["topics"], `${count(situation.topics, "topic is", "topics are")} affected.`, { degraded: 1 })),
      situation.next_failure && row("Next failure", situation.next_failure),
      row("What to do", step, command && h("code", {}, command))));
}

function allClear({ topics, partitions, unknown }: Cluster): HTMLElement {
  const extent = `${count(topics, "topic")} with ${count(partitions, "partition")}`;
  return unknown.length === 0 ? notice("good", h("strong", {}, "All brokers are up, and all replicas are in sync."), ` The cluster has ${extent}.`)
    : notice("warn", h("strong", {}, "All brokers answer, but a part of the cluster's state is unknown."), ` This user sees ${extent}, all in sync. ${unknown.join(" ")}`);
}

function nodeCard(node: ClusterNode, cluster: Cluster, load: Load | undefined, why: Why | undefined): HTMLElement {
  const isDown = node.is_away || (cluster.situation?.down.includes(node.id) ?? false);
  const [figures, since] = [load?.nodes.find(({ id }) => id === node.id), node.is_away && why?.fencings[node.id]?.at_ms];
  const logs = figures?.disks.reduce((sum, dir) => sum + dir.logs, 0);
  return h("li", { class: isDown ? "node down" : "node", "data-key": String(node.id) },
    h("div", { class: "title" }, link(["node", node.id], `Node ${node.id}`), node.is_controller && h("span", { class: "tag" }, "active controller")),
    isDown ? h("p", { class: "traffic bad" }, since ? `down since ${clock(since)}` : node.is_silent ? "does not answer" : "down") : [
      figures && traffic(figures.traffic),
      h("p", {}, `leads ${count(node.leads, "partition")}`, logs !== undefined && `, holds ${size(logs)}`),
      figures?.disks.map((dir) => disk(dir, false)),
    ],
    note(node.address, node.rack && `, rack ${node.rack}`));
}

export function clusterView(main: HTMLElement, signal: AbortSignal): void {
  const queries = { cluster: "cluster", load: "load?top=5", groups: "groups", why: "why?limit=8" };
  live<{ cluster: Cluster; load: Load; groups: Groups; why: Why }>(queries, signal, ({ cluster, load, groups, why }) => update(main,
    h("h1", {}, "Cluster"),
    loaded(cluster, (found) => [
      found.situation ? statement(found.situation, found.nodes, why.value)
        : !cluster.error && allClear(found),
      found.situation && found.unknown.map((line) => note(line)),
      h("ul", { class: "nodes" }, found.nodes.map((node) => nodeCard(node, found, load.value, why.value))),
    ]),
    h("div", { class: "columns" },
      h("section", {}, h("h2", {}, "Recent events"),
        loaded(why, (found) => [timeline(found), found.folded_count > found.folded.length && h("p", {}, link(["why"], "All events"))])),
      h("section", {}, h("h2", {}, "Groups that are behind"), h("div", {}, loaded(groups, groupsBehind)), h("h2", {}, "Busiest topics"),
        h("div", {}, loaded(load, (found) => [found.topics.length > 0 ? busiestTopics(found, 3) : found.nodes.length > 0 && h("p", {}, "No broker reports a topic."), loadGaps(found)])))),
    cluster.value && note(`Cluster id ${cluster.value.id}`)));
}

export function nodeView(main: HTMLElement, name: string, signal: AbortSignal): void {
  const [top, settings] = [h("div"), h("div")];
  const rest = h("div", { hidden: true }, h("h2", {}, "Configuration"), settings);
  main.append(h("h1", {}, `Node ${name}`), top, rest);
  const id = /^\d+$/.test(name) ? Number(name) : -1;
  const queries = { cluster: "cluster", load: target(["load"], { node: id, top: 10 }), verdict: target(["nodes", id, "can-stop"]), why: target(["why"], { node: id, limit: 20 }) };
  live<{ cluster: Cluster; load: Load; verdict: Verdict; why: Why }>(queries, signal, ({ cluster, load, verdict, why }) => update(top, loaded(cluster, (found) => {
    const node = found.nodes.find((other) => other.id === id);
    if (!node && !found.voters.includes(id)) return notice("bad", `The cluster has no node ${name}.`);
    if (node && !node.is_away && rest.hidden) {
      rest.hidden = false;
      void once<Config[]>(target(["nodes", id, "configs"]), signal, (configs) => update(settings, loaded(configs, configTable)));
    }
    const figures = load.value?.nodes.find((other) => other.id === id);
    return [
      found.situation?.down.includes(id) ? statement(found.situation, found.nodes, why.value) : loaded(verdict, ({ may_stop, lines }) =>
        !verdict.error && notice(may_stop ? "good" : "warn", h("h2", {}, "Can it be restarted now?"), lines.map((line) => h("p", {}, sentence(line.replace(/^./, (first) => first.toUpperCase())))))),
      node && figures && h("div", { class: "columns", "data-key": "load" },
        h("section", {}, h("h2", {}, "Load"), traffic(figures.traffic), h("p", {}, `The node leads ${count(node.leads, "partition")} and listens on ${node.address}.`), figures.disks.map((dir) => disk(dir, true))),
        h("section", {}, h("h2", {}, "Busiest topics on this node"), busiestTopics(load.value!, 3))),
      h("h2", {}, "Recent events"), h("div", {}, loaded(why, timeline)),
    ];
  })));
}
