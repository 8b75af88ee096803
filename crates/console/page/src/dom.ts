// Builds and updates elements. Data from the cluster enters the page only as text nodes and attribute values, never as markup.

export type Child = Node | string | number | null | undefined | false | Child[];
export type Attributes = Record<string, string | boolean | undefined | ((event: Event) => void)>;

const EVENTS = ["onclick", "onsubmit", "onchange", "oninput", "onkeydown"];

/** Creates an element. A function under `click` becomes its handler, and `data-key` identifies it across updates. */
export function h<K extends keyof HTMLElementTagNameMap>(tag: K, attributes: Attributes = {}, ...children: Child[]): HTMLElementTagNameMap[K] {
  return fill(document.createElement(tag), attributes, children);
}

export function svg(tag: string, attributes: Attributes, ...children: Child[]): SVGElement {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

function fill<E extends Element>(element: E, attributes: Attributes, children: Child[]): E {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Reflect.set(element, `on${name}`, value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  for (const child of children) {
    if (Array.isArray(child)) fill(element, {}, child);
    else if (child instanceof Node) element.append(child);
    else if (child !== null && child !== undefined && child !== false && child !== "") element.append(String(child));
  }
  return element;
}

/** Makes `place` show `children` and reuses its nodes, so that focus, selection and scroll positions survive. */
export function update(place: Element, ...children: Child[]): void {
  const selection = getSelection();
  patchChildren(place, h("div", {}, children), selection && !selection.isCollapsed ? selection.getRangeAt(0).cloneRange() : null);
}

function identity(node: Node): string {
  return node instanceof Element ? `${node.nodeName} ${node.getAttribute("data-key") ?? node.classList[0] ?? ""}` : "";
}

function patchChildren(parent: Element, wanted: Element, selection: Range | null): void {
  const unused = new Map<string, ChildNode[]>();
  for (const node of parent.childNodes) {
    const same = unused.get(identity(node));
    if (same) same.push(node);
    else unused.set(identity(node), [node]);
  }
  const nodes = [...wanted.childNodes].map((node) => patch(unused.get(identity(node))?.shift(), node, selection));
  for (const node of [...unused.values()].flat()) node.remove();
  // A node loses its focus and selection when it moves, so the others move around it.
  const isPinned = (node: Node): boolean => node.contains(document.activeElement) || (selection?.intersectsNode(node) ?? false);
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || (node.parentNode === parent && isPinned(node))) {
      while (next && next !== node) {
        const skipped: ChildNode = next;
        next = next.nextSibling;
        skipped.remove();
      }
      next = node.nextSibling;
    } else parent.insertBefore(node, next);
  }
}

function patch(old: ChildNode | undefined, wanted: ChildNode, selection: Range | null): ChildNode {
  if (old instanceof Element && wanted instanceof Element) {
    // The visitor decides whether a `details` element is open.
    for (const name of old.getAttributeNames()) if (name !== "open" && !wanted.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of wanted.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    for (const name of EVENTS) if (Reflect.get(old, name) !== Reflect.get(wanted, name)) Reflect.set(old, name, Reflect.get(wanted, name));
    patchChildren(old, wanted, selection);
  } else if (old && old.nodeValue !== wanted.nodeValue && !selection?.intersectsNode(old)) {
    // Selected text stays as it is until the visitor has copied it.
    old.nodeValue = wanted.nodeValue;
  }
  return old ?? wanted;
}

export function formValues(event: Event): Record<string, string> {
  event.preventDefault();
  const entries = [...new FormData(event.currentTarget as HTMLFormElement)];
  return Object.fromEntries(entries.map(([name, value]) => [name, String(value)]));
}
