// The traffic between agent types. The layout is recomputed only for a new node or edge, so that nothing jumps.

import { layout, Graph } from "./vendor/dagre.esm.js";
import { html, svg } from "./vendor/lit-html.js";
import { colourOf } from "./colours.js";
import { count, duration, labels } from "./format.js";
import { percentile } from "./histogram.js";

const WIDTH = 128;
const HEIGHT = 46;
const MAX_TYPES = 24; // those with the most messages
const FEW_TYPES = 8; // up to this many get wide spacing
const VISIBLE_HEIGHT = 460; // pixels that the page shows without scrolling
const OUTSIDE = ""; // programs that send without an agent

let placed = { signature: "", nodes: new Map(), edges: new Map(), width: 0, height: 0 };

function shown(cluster) {
  const traffic = new Map();
  for (const edge of cluster.edges.values()) {
    for (const end of [edge.sender, edge.to]) traffic.set(end, (traffic.get(end) ?? 0) + edge.rate);
  }
  const names = [...traffic].sort((a, b) => (placed.nodes.has(b[0]) - placed.nodes.has(a[0])) || b[1] - a[1]).slice(0, MAX_TYPES).map(([name]) => name);
  const included = new Set(names);
  return { names: names.sort(), edges: [...cluster.edges].filter(([, edge]) => included.has(edge.sender) && included.has(edge.to)) };
}

function place({ names, edges }) {
  const signature = JSON.stringify([names, edges.map(([key]) => key).sort()]);
  if (signature === placed.signature) return;
  const graph = new Graph({ multigraph: true });
  graph.setGraph({ rankdir: "LR", ranksep: 22, nodesep: names.length > FEW_TYPES ? 14 : 34, edgesep: 16, marginx: 2, marginy: 10 });
  graph.setDefaultEdgeLabel(() => ({}));
  for (const name of names) graph.setNode(name || "·", { width: WIDTH, height: HEIGHT });
  for (const [key, edge] of edges) if (edge.sender !== edge.to) graph.setEdge(edge.sender || "·", edge.to, { width: 28, height: 14, labelpos: "c" }, key);
  layout(graph);
  placed = {
    signature,
    nodes: new Map(names.map((name) => [name, graph.node(name || "·")])),
    edges: new Map(graph.edges().map((edge) => [edge.name, graph.edge(edge)])),
    width: graph.graph().width || 1,
    height: graph.graph().height || 1,
  };
}

// A smooth line through the points that the layout gives.
function line(points) {
  const [first, ...rest] = points;
  let path = `M${first.x} ${first.y}`;
  for (let place = 0; place < rest.length - 1; place++) {
    const [control, next] = [rest[place], rest[place + 1]];
    const end = place === rest.length - 2 ? next : { x: (control.x + next.x) / 2, y: (control.y + next.y) / 2 };
    path += `Q${control.x} ${control.y} ${end.x} ${end.y}`;
  }
  return rest.length === 1 ? `${path}L${rest[0].x} ${rest[0].y}` : path;
}

function drawEdge(edge, at) {
  const failing = edge.count && edge.failed / edge.count >= 0.01;
  const width = 1 + Math.min(Math.log10(1 + edge.rate), 4);
  return svg`<g class="edge ${edge.kind} ${failing ? "failing" : ""} ${edge.rate ? "" : "still"}">
    <title>${edge.sender || "clients"} → ${edge.to}: ${count(edge.rate)} ${edge.kind}s per second${failing ? `, ${edge.failed} failed` : ""}</title>
    <path d=${line(at.points)} stroke-width=${width} marker-end=${failing ? "url(#bad)" : "url(#tip)"}></path>
    ${edge.rate ? svg`<text x=${at.x} y=${at.y - 5 - width / 2}>${count(edge.rate)}/s</text>` : ""}
  </g>`;
}

function drawNode(name, short, at, type) {
  const median = type ? percentile(type.latencies, 50) : null;
  const failing = type && type.count && type.failed / type.count >= 0.01;
  const x = at.x - WIDTH / 2;
  const y = at.y - HEIGHT / 2;
  return svg`<g class="node" transform="translate(${x} ${y})">
    <title>${name || "senders that are not agents"}</title>
    <rect class="box" width=${WIDTH} height=${HEIGHT} rx="7"></rect>
    <rect x="0" y="7" width="3.5" height=${HEIGHT - 14} rx="1.7" fill=${name ? colourOf(name) : "var(--faint)"}></rect>
    <text class="name" x="13" y="20">${short || "clients"}</text>
    <text class="sub" x="13" y="35">${type ? `${count(type.agents)} agent${type.agents === 1 ? "" : "s"}${median === null ? "" : ` · ${duration(median)}`}` : "not agents"}</text>
    ${failing ? svg`<circle cx=${WIDTH - 11} cy="12" r="4" class="alarm"></circle>` : ""}
  </g>`;
}

export function graph(cluster) {
  const seen = shown(cluster);
  place(seen);
  if (!seen.names.length) return html`<p class="empty">No traffic right now. Messages appear here while this page is open, and stay for a minute.</p>`;
  const edges = seen.edges.filter(([key]) => placed.edges.has(key)).sort((a, b) => a[1].failed - b[1].failed);
  const short = labels(seen.names, 14);
  const size = Math.min(Math.max(VISIBLE_HEIGHT / placed.height, 0.7), 1.25);
  return html`<div class="scroll"><svg class="graph" viewBox="0 0 ${placed.width} ${placed.height}" style="min-width:${0.7 * placed.width}px;max-width:${size * placed.width}px">
    <defs>
      <marker id="tip" viewBox="0 0 6 6" refX="5" refY="3" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto"><path d="M0 0 6 3 0 6Z"></path></marker>
      <marker id="bad" viewBox="0 0 6 6" refX="5" refY="3" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto"><path class="bad" d="M0 0 6 3 0 6Z"></path></marker>
    </defs>
    ${edges.map(([key, edge]) => drawEdge(edge, placed.edges.get(key)))}
    ${seen.names.map((name) => drawNode(name, short.get(name), placed.nodes.get(name), cluster.types.get(name)))}
  </svg></div>`;
}
