// The sentences of `zwirn why`, newest first. The node folds repetitions, and the page links the names in them.

import type { Fold, Why } from "../data";
import { Child, h } from "../dom";
import { ago, clock, count, localTime, number, sentence, timeZone } from "../format";
import { link, note } from "../widgets";

/** Links nodes, and the topics and groups that the sentence is known to be about. */
function linked(text: string, topics: string[] = [], groups: string[] = []): Child[] {
  const anyOf = (names: string[]): string => names.map((name) => name.replace(/[^\w\s]/g, "\\$&")).join("|") || "(?!)";
  const pattern = new RegExp(`\\b(?:[Bb]roker|[Nn]ode) (\\d+)\\b|(?<=[Gg]roup )(${anyOf(groups)})(?![\\w-])|(?<=[Tt]opic )(${anyOf(topics)})(?![\\w-])|(?<![\\w.-])(${anyOf(topics)})-\\d+\\b`, "g");
  const parts: Child[] = [];
  let end = 0;
  for (const match of text.matchAll(pattern)) {
    const [whole, node, group, topic, partitionOf] = match;
    parts.push(text.slice(end, match.index), link(node ? ["node", node] : group ? ["group", group] : ["topic", topic ?? partitionOf], whole));
    end = match.index + whole.length;
  }
  return [...parts, text.slice(end)];
}

function entry(fold: Fold): HTMLElement {
  const unlisted = fold.count - 1 - fold.earlier.length;
  return h("li", { "data-key": `${fold.first_ms} ${(fold.earlier.at(-1) ?? fold).text}`, class: fold.is_failure ? "failure" : "" },
    h("time", { title: `${localTime(fold.at_ms)} ${timeZone}` }, clock(fold.at_ms), h("small", {}, ago(fold.at_ms))),
    h("div", {}, linked(sentence(fold.text), fold.topics, fold.groups), fold.count > 1 && h("details", {},
      h("summary", {}, `${count(fold.count - 1, "similar event")} since ${clock(fold.first_ms)}`),
      h("ol", { class: "plain" }, fold.earlier.map(({ at_ms, text }) => h("li", {}, h("time", {}, clock(at_ms)), " ", sentence(text)))),
      unlisted > 0 && note(`${number(unlisted)} earlier ones are not listed.`))));
}

export function timeline(why: Why): Child {
  return [
    why.now.length > 0 && h("div", { class: "now" }, why.now.map((line) => h("p", {}, linked(line)))),
    why.folded.length > 0 ? h("ol", { class: "timeline" }, why.folded.map(entry)) : h("p", {}, "There are no events to show."),
    why.missing.map((line) => note(line)),
  ];
}
