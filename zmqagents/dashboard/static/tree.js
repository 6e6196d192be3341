// A job's timeline as a tree with time bars, for the dashboard and the chat page.

import { html } from "./lit-html.js";
import { ago, classOf, count, duration, isTurn, plural } from "./format.js";

const PREVIEW_CHARS = 200; // more than fit on a line
const UNFINISHED = /^(running|failed|retrying|waiting|paused|cut off)/;

// Parts of the names of a turn's steps, as in "research 6/search 2.1 of call 1/think bccf092d @3".
const REVISION = / @\d+(?=(#\d+)?$)/;
const RERUN = /(?<= \d+(?:\.\d+)?) #\d+$/;
const AFTER_NODE = /(?<= \d+(?:\.\d+)?)\//;
const NODE = /^(.+?)(?: call)? \d+(?:\.\d+)?(?: of call (\d+))?$/;
const DIGEST = / [0-9a-f]{8}( #\d+)?$/;
const CALL_ID = /^(tool [^\s:]+)(?:( [^:]+)?:| )\S+/;
// Where the four frameworks have a message's text, a tool's result, or the name of a tool that a model calls.
const GIST = /"(content|text|return_value|result|tool_name|name)": "((?:[^"\\]|\\.){1,200})/g;

const startOf = (entry) => Date.parse(entry.started);
const endOf = (entry) => startOf(entry) + 1_000 * (entry.duration_s ?? 0);
const isStep = (entry) => ["step", "recorded"].includes(entry.kind);
const groupOf = (name, children = []) => ({ name, children, entry: null });
// A step that the application itself takes within a turn has no revision, and is shown as it was named.
const isGenerated = ({ entry }) => !entry || REVISION.test(entry.name);
const isNode = (node) => isGenerated(node) && NODE.test(node.name);

// A graph's nodes are top-level steps, whose names begin with those of the enclosing nodes.
function pathOf({ path, name }, inTurn) {
  const [first, ...inner] = path?.length ? path : [name];
  return inTurn ? [...first.split(AFTER_NODE), ...inner].map((part) => part.replace(REVISION, "").replace(RERUN, "")) : [first, ...inner];
}

function nest(entries, inTurn) {
  const root = groupOf("");
  const placed = entries.map((entry) => [entry, pathOf(entry, inTurn && !entry.child)]);
  // A step and its first child can start within one millisecond.
  placed.sort(([entry, path], [other, otherPath]) => startOf(entry) - startOf(other) || path.length - otherPath.length);
  for (const [entry, path] of placed) {
    let node = root;
    for (const [depth, name] of path.entries()) {
      // An enclosing step that a crash has cut off has no entry, or one that starts after its first children.
      let child = node.children.findLast((sibling) => sibling.name === name && (!sibling.entry || isStep(sibling.entry)));
      const isOwn = depth === path.length - 1;
      if (!child || (isOwn && (child.entry || !isStep(entry)))) node.children.push((child = groupOf(name)));
      node = child;
    }
    node.entry = entry;
  }
  return root;
}

// The nodes of concurrent subgraphs would otherwise be interleaved.
function bySubgraph(nodes) {
  if (!nodes.some((node) => NODE.exec(node.name)?.[2])) return nodes;
  const groups = [];
  for (const node of nodes.filter(isNode)) {
    const call = Number(NODE.exec(node.name)[2] ?? 0);
    groups[call] ??= { ...groupOf(`subgraph #${call + 1}`), isSubgraph: true };
    groups[call].children.push(node);
  }
  const first = nodes.find(isNode);
  return nodes.flatMap((node) => (node === first ? groups : isNode(node) ? [] : [node]));
}

// Adds what depends on a node's descendants, and a key that survives refreshes.
function complete(node, key, inTurn, inRecorded = false) {
  if (inTurn && !node.isSubgraph) node.children = bySubgraph(node.children);
  const { entry, children } = node;
  const uses = new Map();
  for (const child of children) {
    uses.set(child.name, (uses.get(child.name) ?? 0) + 1);
    complete(child, `${key}\n${child.name} ${uses.get(child.name)}`, inTurn, entry?.kind === "recorded");
  }
  // A step that a crash has cut off belongs to the attempt that finished it. Subgraphs stay in the order of their calls.
  if (!children.some((child) => child.isSubgraph)) children.sort((child, other) => child.from - other.from);
  const isOfAdapter = inTurn ? isGenerated(node) : inRecorded && entry?.kind === "step";
  const isDone = entry?.status === "done";
  return Object.assign(node, {
    key,
    isOfAdapter,
    label: isOfAdapter ? labelOf(node.name) : node.name,
    from: entry ? startOf(entry) : Math.min(...children.map((child) => child.from)),
    to: entry ? endOf(entry) : Math.max(...children.map((child) => child.to)),
    size: children.reduce((sum, child) => sum + child.size + (child.entry ? 1 : 0), 0),
    isUnfinished: UNFINISHED.test(entry?.status ?? "") || (!isDone && children.some((child) => child.isUnfinished)),
  });
}

function labelOf(name) {
  if (DIGEST.test(name)) return name.replace(DIGEST, "");
  return NODE.exec(name)?.[1] ?? name.replace(CALL_ID, "$1$2");
}

// All values of the first such field, as for a model that calls two tools.
function gistOf(json) {
  const found = [...json.matchAll(GIST)];
  const values = found.filter(([, field]) => field === found[0][1]).map(([, , value]) => value);
  return [...new Set(values)].join(" · ").replace(/\\n/g, " ").replace(/\\"/g, '"') || json;
}

export class StepTree {
  /** The rows that the reader has opened or closed, by key. */
  #toggled = new Map();
  #isExpanded = false;
  /** Changes whenever the reader does something. */
  version = 0;

  /** `textOf(payload)` formats a payload, `block(text)` displays it, and `linkTo(agent, id)` leads to another job. */
  constructor(options) {
    this.options = options;
  }

  /** `buttonOf(entry)` may return a button for an outermost step, which may be a `recorded` call or one of its steps. */
  render(job, buttonOf = () => "") {
    const entries = job.timeline.filter((entry) => entry.kind !== "submitted"); // the axis starts there
    if (!entries.length) return html`<div class="tree"><p>Nothing is recorded.</p></div>`;
    const inTurn = isTurn(job) || entries.some(({ name }) => REVISION.test(name)); // a string can be a turn too
    const root = complete(nest(entries, inTurn), "", inTurn);
    const from = Math.min(...job.timeline.map(startOf));
    const axis = { from, spanMs: Math.max(...job.timeline.map(endOf)) - from || 1 };
    const isNested = root.children.some((node) => node.children.length);
    return html`<div class="tree">
      <div class="axis">
        <span>${isNested ? html`<button @click=${() => this.#toggleAll()}>${this.#isExpanded ? "Collapse finished" : "Expand all"}</button>` : ""}</span>
        <span class="lane"><span>0</span><span>${duration(axis.spanMs / 1_000)}</span></span>
      </div>
      ${job.omitted ? html`<p>${count(job.omitted)} earlier entries are left out; <code>zmqagents jobs show</code> prints all.</p>` : ""}
      ${root.children.map((node) => this.#row(node, 0, axis, inTurn ? null : buttonOf))}</div>`;
  }

  #toggleAll() {
    this.#toggled.clear();
    this.#isExpanded = !this.#isExpanded;
    this.#changed();
  }

  #changed() {
    this.version++;
    this.options.redraw();
  }

  // The content of a closed row is not rendered, since payloads can be large.
  #foldable({ key, kind, depth, isOpenByDefault = false }, summary, content) {
    const isOpen = this.#toggled.get(key) ?? isOpenByDefault;
    const toggle = (event) => {
      if (event.target.closest("a, button")) return;
      event.preventDefault();
      this.#toggled.set(key, !isOpen);
      // What the reader is looking at must not fold when an enclosing step finishes.
      for (const { index } of key.matchAll(/\n/g)) this.#toggled.set(key.slice(0, index), true);
      this.#changed();
    };
    // Styles are set as properties, because the chat page's content security policy forbids the attribute.
    return html`<details class=${kind} .open=${isOpen} .style=${`--depth:${depth}`}><summary @click=${toggle}>${summary}</summary>${isOpen ? content() : ""}</details>`;
  }

  #row(node, depth, axis, buttonOf) {
    const { entry, children, key } = node;
    const button = buttonOf && entry && isStep(entry) ? buttonOf(entry) : "";
    const { kind = "group", status = "", detail = "", payload = null, deadline, child } = entry ?? {};
    const text = payload === null || payload === "null" ? "" : this.options.textOf(payload);
    const note = detail + (deadline ? `${kind === "step" ? "; next try" : "ends"} ${ago(deadline)}` : "");
    const gist = `${note} ${node.isOfAdapter ? gistOf(text) : text}`.slice(0, 10 * PREVIEW_CHARS).replace(/\s+/g, " ").slice(0, PREVIEW_CHARS);
    // A tool that a node calls itself leaves only a mark, at the time when it returned.
    const isMark = node.isOfAdapter && !text && depth > 0 && DIGEST.test(node.name);
    const time = isMark || entry?.duration_s === null ? "" : node.to === node.from ? "<1 ms" : duration((node.to - node.from) / 1_000);
    const percent = (ms) => `${(100 * ms) / axis.spanMs}%`;
    const summary = html`<span class="title">${["step", "group"].includes(kind) ? "" : html`<small>${kind}</small> `}
        <b title=${entry?.name ?? node.name}>${child ? html`<a href=${this.options.linkTo(...child)}>${node.label}</a>` : node.label}</b>
        ${["done", ""].includes(status) ? "" : html`<span class="status ${classOf(status)}">${status}</span>`}
        <span class="gist">${children.length ? plural(node.size, "step") : isMark ? "returned" : gist}</span>${button}</span>
      <span class="lane"><i class=${classOf(status)} .style=${`left:min(${percent(node.from - axis.from)},100% - 3px);width:${percent(node.to - node.from)}`}></i></span>
      <span class="time">${time}</span>`;
    const facts = () => html`<div class="facts"><small>${[entry.name, status, `started ${new Date(entry.started).toLocaleString()}`].filter(Boolean).join(" · ")}</small>
      ${note ? html`<p>${note}</p>` : ""}${text ? this.options.block(text) : ""}</div>`;
    if (!children.length) return this.#foldable({ key, kind: `${kind} leaf`, depth }, summary, facts);
    const outcome = () => this.#foldable(
      { key: `${key}\noutcome`, kind: "outcome leaf", depth: depth + 1 },
      html`<span class="title"><small>${text ? "output" : "details"}</small> <span class="gist">${gist}</span></span>`,
      facts,
    );
    const content = () => [children.map((child) => this.#row(child, depth + 1, axis, kind === "recorded" ? buttonOf : null)), text || note ? outcome() : ""];
    return this.#foldable({ key, kind, depth, isOpenByDefault: this.#isExpanded || node.isUnfinished }, summary, content);
  }
}
