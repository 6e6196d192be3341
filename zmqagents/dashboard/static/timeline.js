// Each recent handler as a bar. The more of them overlap, the thinner the bars: none is left out.

import { colourOf, style, typeOf } from "./colours.js";
import { count, duration } from "./format.js";

const SHORT_SPAN_S = 20;
const LONG_SPAN_S = 60; // once a handler takes half of the short span
const LABEL = 150;
const MIN_ROW_HEIGHT = 15; // pixels for a process
const LANE = 6; // pixels at most
const LANES_HEIGHT = 180; // shared by all lanes
const CROWDED = 60; // lanes, above which they share twice that height

// Puts each run in the first lane that is free at its start.
function inLanes(runs, x) {
  const free = []; // from where on each lane is
  const bars = runs.sort((a, b) => a.from - b.from).map((run) => {
    const from = Math.max(x(run.from), LABEL);
    const width = Math.max(x(run.from + 1_000 * run.seconds) - from, 1.5);
    const found = free.findIndex((at) => at <= from);
    const lane = found < 0 ? free.length : found;
    free[lane] = from + width + 1;
    return { run, x: from, width, lane };
  });
  return { bars, lanes: free.length };
}

export class Timeline {
  constructor(choose) {
    this.canvas = document.createElement("canvas");
    this.canvas.className = "timeline";
    this.canvas.setAttribute("role", "img");
    this.canvas.addEventListener("mousemove", (event) => (this.canvas.title = this.tooltip(this.at(event))));
    this.canvas.addEventListener("click", (event) => {
      const bar = this.at(event);
      if (bar) choose(bar.run);
    });
    this.bars = [];
    new ResizeObserver(() => this.cluster && this.draw(this.cluster)).observe(this.canvas);
  }

  at(event) {
    const [x, y] = [event.offsetX, event.offsetY];
    return this.bars.findLast((bar) => x >= bar.x - 1 && x <= bar.x + bar.width + 1 && y >= bar.y && y <= bar.y + bar.pitch);
  }

  tooltip(bar) {
    if (!bar) return "";
    const { run } = bar;
    return `${run.agent} on ${run.process}: ${run.message}, ${duration(run.seconds)}\n${run.failed ? run.error : run.status}`;
  }

  draw(cluster) {
    this.cluster = cluster;
    const processes = [...cluster.processes.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const width = this.canvas.parentElement?.clientWidth ?? 800;
    const all = [...cluster.runs, ...processes.flatMap((process) => process.running ?? [])];
    const spanS = all.some((run) => run.seconds > SHORT_SPAN_S / 2) ? LONG_SPAN_S : SHORT_SPAN_S;
    const x = (ms) => width - ((width - LABEL) * (cluster.atMs - ms)) / (1_000 * spanS);
    const runs = new Map(processes.map((process) => [process.node, []]));
    for (const run of all) if (x(run.from + 1_000 * run.seconds) > LABEL) runs.get(run.node)?.push(run);
    const rows = processes.map((process) => ({ process, ...inLanes(runs.get(process.node), x) }));
    const lanes = rows.reduce((sum, row) => sum + row.lanes + 1, 0);
    const shared = lanes > CROWDED ? 2 * LANES_HEIGHT : LANES_HEIGHT;
    const height = shared + MIN_ROW_HEIGHT * rows.length + 20;
    const scale = window.devicePixelRatio || 1;
    this.canvas.width = width * scale;
    this.canvas.height = height * scale;
    this.canvas.style.height = `${height}px`;
    const draw = this.canvas.getContext("2d");
    draw.scale(scale, scale);
    const [ground, faint, text, bad] = ["--ground", "--faint", "--text", "--bad"].map(style);
    draw.font = "11px Inter, system-ui, sans-serif";
    draw.fillStyle = faint;
    for (let ago = 0; ago <= spanS; ago += spanS / 4) {
      draw.textAlign = ago === 0 ? "right" : ago === spanS ? "left" : "center";
      draw.fillText(ago ? `${ago} s ago` : "now", x(cluster.atMs - 1_000 * ago), height - 5);
    }
    this.bars = [];
    let top = 0;
    for (const row of rows) {
      const rowHeight = MIN_ROW_HEIGHT + (shared * (row.lanes + 1)) / lanes;
      const hasCount = rowHeight >= 2 * MIN_ROW_HEIGHT;
      draw.fillStyle = ground;
      draw.fillRect(LABEL, top + 1, width - LABEL, rowHeight - 2);
      draw.textAlign = "left";
      draw.fillStyle = text;
      draw.fillText(cluster.label(row.process.name), 0, top + rowHeight / 2 + (hasCount ? -2 : 4), LABEL - 6);
      draw.fillStyle = faint;
      if (hasCount) draw.fillText(`${count(row.process.runningCount)} running`, 0, top + rowHeight / 2 + 11);
      const pitch = Math.min(LANE, (rowHeight - 6) / row.lanes);
      for (const bar of row.bars) this.bars.push({ ...bar, y: top + 3 + bar.lane * pitch, pitch });
      top += rowHeight;
    }
    this.bars.sort((a, b) => a.run.failed - b.run.failed); // failures on top
    for (const { run, ...bar } of this.bars) {
      draw.fillStyle = run.failed ? bad : run.error ? faint : colourOf(typeOf(run.agent));
      draw.fillRect(bar.x, Math.round(bar.y * scale) / scale, bar.width, Math.max(run.failed ? 3 : 1, Math.floor(0.7 * bar.pitch)));
    }
    this.canvas.setAttribute("aria-label", `Timeline of ${count(this.bars.length)} handlers in the last ${spanS} s`);
  }
}
