// Draws the page's Mermaid state diagrams. conf.py puts the import of `dagre` before this script.
// Only `state: label` and `from --> to: label` are known. A block with any other syntax stays text.

const CHARACTER_PX = 7.3, LINE_PX = 15;  // of the font in diagrams.css

function label(text, padding) {
  const lines = text ? text.split(/<br>|, /) : [];  // one name to a line keeps a diagram narrow
  const columns = Math.max(0, ...lines.map(line => line.length));
  return {lines, width: columns * CHARACTER_PX + 2 * padding, height: lines.length * LINE_PX + 2 * padding};
}

function parse(source) {
  const [kind, ...lines] = source.split("\n").map(line => line.trim()).filter(Boolean);
  if (kind !== "stateDiagram-v2") return null;
  const graph = new dagre.graphlib.Graph({multigraph: true});
  graph.setGraph({nodesep: 16, ranksep: 36, edgesep: 8, marginx: 8, marginy: 8});
  for (const line of lines) {
    const [, from, to, text] = line.match(/^(\w+|\[\*])(?: --> (\w+))?(?:: (.*))?$/) ?? [];
    if (!from) return null;
    for (const name of to ? [from, to] : [from]) {
      if (!graph.hasNode(name)) graph.setNode(name, label(name === "[*]" ? "" : name, 8));
    }
    if (to) graph.setEdge(from, to, {...label(text, text ? 2 : 0), labelpos: "c"}, line);
    else if (text) graph.setNode(from, label(text, 8));
  }
  return graph;
}

function add(parent, tag, attributes) {
  const element = parent.appendChild(document.createElementNS("http://www.w3.org/2000/svg", tag));
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

function addBox(svg, kind, {x, y, width, height, lines}) {
  add(svg, "rect", {class: kind, x: x - width / 2, y: y - height / 2, width, height, rx: 8});
  lines.forEach((line, row) => {
    add(svg, "text", {x, y: y + (row - (lines.length - 1) / 2) * LINE_PX}).textContent = line;
  });
}

// Rounds the corners of an edge.
function curve([first, ...points]) {
  const parts = points.map((point, n) => {
    const next = points[n + 1];
    if (!next) return `L${point.x},${point.y}`;
    const before = points[n - 1] ?? first;
    const [from, to] = [before, next].map(other => `${(other.x + 2 * point.x) / 3},${(other.y + 2 * point.y) / 3}`);
    return `L${from} Q${point.x},${point.y} ${to}`;
  });
  return `M${first.x},${first.y} ${parts.join(" ")}`;
}

document.querySelectorAll(".highlight-mermaid").forEach((block, number) => {
  const source = block.textContent, graph = parse(source);
  if (!graph) return;
  dagre.layout(graph);
  const {width, height} = graph.graph();
  block.replaceChildren();
  const svg = add(block, "svg", {class: "diagram", viewBox: `0 0 ${width} ${height}`, width, role: "img"});
  svg.setAttribute("aria-label", source);
  const arrow = {id: `arrow-${number}`, markerWidth: 8, markerHeight: 8, refX: 8, refY: 4, orient: "auto"};
  add(add(svg, "marker", arrow), "polygon", {points: "0,0 8,4 0,8"});
  const edges = graph.edges().map(edge => graph.edge(edge));
  for (const edge of edges) add(svg, "path", {d: curve(edge.points), "marker-end": `url(#${arrow.id})`});
  for (const edge of edges) if (edge.lines.length) addBox(svg, "event", edge);
  for (const name of graph.nodes()) addBox(svg, name === "[*]" ? "start" : "state", graph.node(name));
});
