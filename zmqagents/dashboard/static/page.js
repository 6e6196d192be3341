// The page, as a function of what is known of the cluster.

import uPlot from "./vendor/uPlot.esm.js";
import { html } from "./vendor/lit-html.js";
import { Actions } from "./actions.js";
import { colourOf, style, typeOf } from "./colours.js";
import { Details } from "./details.js";
import { graph } from "./graph.js";
import { count, duration, percent, plural, size } from "./format.js";
import { distribution, percentile } from "./histogram.js";
import { calmText, List, LISTS, storedFindings } from "./lists.js";
import { Resource } from "./resource.js";
import { linkOfSearch, Search } from "./search.js";
import { Timeline } from "./timeline.js";
import { agentLink, keyed, linkTo, listLink } from "./widgets.js";

const SHOWN_FINDINGS = 4; // until the viewer asks for all

const SUMMARY_MS = 5_000;
const LEVELS = ["bad", "warn", "info"];

const keyOf = ({ link, agent, title }) => link ?? agent ?? title; // of a finding, whose title may hold a count
const typeCell = (name) => html`<td class="name" title=${name}><i class="dot" style="background:${colourOf(name)}"></i><a href=${linkTo(name)}>${name}</a></td>`;

// A curve over the last two minutes; pointing at it shows the value of that moment.
class Curve {
  constructor(names, colour, hovered) {
    this.names = names;
    this.colour = colour;
    this.at = null;
    this.element = document.createElement("div");
    this.element.className = "curve";
    this.hovered = hovered;
  }

  draw(curves) {
    const data = [curves.at, ...this.names.map((name) => curves[name])];
    const width = this.element.clientWidth;
    if (!width) return;
    if (!this.plot) {
      const series = this.names.map((_, place) => ({
        stroke: () => style(place ? "--faint" : this.colour), width: 1.5, fill: this.names.length > 1 ? undefined : () => `${style(this.colour)}22`, points: { show: false },
      }));
      const options = {
        width, height: 34, padding: [2, 0, 2, 0], legend: { show: false }, series: [{}, ...series],
        scales: { x: { time: true }, y: { range: (_, low, high) => [0, Math.max(high, 1e-9) * 1.1] } },
        axes: [{ show: false }, { show: false }], cursor: { y: false, drag: { x: false, y: false } },
        hooks: { setCursor: [(plot) => { if (this.at !== plot.cursor.idx) { this.at = plot.cursor.idx; this.hovered(); } }] },
      };
      this.plot = new uPlot(options, data, this.element);
    } else {
      if (this.plot.width !== width) this.plot.setSize({ width, height: 34 });
      this.plot.setData(data);
    }
  }

  value(curves, name) {
    const values = curves[name];
    return values[this.at ?? values.length - 1];
  }
}

export class Page {
  constructor(cluster, redraw, server, stream) {
    Object.assign(this, { cluster, redraw, server, stream, isPaused: false, isOpen: false, chosen: null });
    this.actions = new Actions(this);
    this.summary = new Resource(this, "summary?", { refreshMs: SUMMARY_MS });
    this.navigate();
    addEventListener("hashchange", () => {
      this.navigate();
      redraw();
    });
    this.timeline = new Timeline((run) => this.choose(run));
    const curve = (names, colour) => new Curve(names, colour, () => requestAnimationFrame(redraw));
    this.curves = {
      calls: curve(["calls"], "--accent"), events: curve(["events"], "--accent"), times: curve(["median", "high"], "--accent"),
      failures: curve(["failures"], "--bad"), running: curve(["running"], "--accent"), waiting: curve(["waiting"], "--warn"),
    };
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => redraw()); // a canvas has no style sheet
  }

  // The URL's fragment selects a list, an agent, a job or a search; without one, the page shows the cluster.
  navigate() {
    const query = new URLSearchParams(location.hash.slice(1));
    this.view?.resources.forEach((resource) => resource.stop());
    this.list = Object.hasOwn(LISTS, query.get("list")) ? query.get("list") : null;
    if (this.list) this.view = new List(this, query);
    else if (query.get("agent")) this.view = new Details(this, query);
    else this.view = query.get("find") ? new Search(this, query.get("find")) : null;
  }

  get resources() {
    return [this.summary, ...(this.view?.resources ?? [])];
  }

  refresh() {
    for (const resource of this.resources) resource.refresh();
  }

  togglePause() {
    this.isPaused = !this.isPaused;
    if (!this.isPaused) this.refresh();
    this.redraw();
  }

  // "live" only if that is true of everything on the page.
  get status() {
    const { stream, resources } = this;
    if (stream.isExpired) return "token expired: open the dashboard's new URL";
    if (this.isPaused) return "paused";
    if (!stream.isConnected) return "reconnecting";
    if (resources.some(({ data, error }) => error && !data)) return "store unknown";
    const [oldest] = [stream, ...resources].filter((source) => source.isStale).sort((a, b) => a.receivedMs - b.receivedMs);
    return oldest ? `stale for ${oldest.age}` : "live";
  }

  // All findings, most urgent first. Within a level, stored problems come before transient ones.
  get allFindings() {
    // Hosts count blocked messages late and without the reason, so their count only stands in for the store's.
    const live = this.cluster.findings.filter((finding) => finding.kind !== "blocked" || !this.summary.data?.summary?.blocked);
    const found = [...storedFindings(this.summary), ...live];
    return found.sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
  }

  choose(run) {
    this.chosen = run;
    this.redraw();
  }

  drawCharts() {
    if (!this.cluster.atMs || this.view) return;
    for (const curve of Object.values(this.curves)) curve.draw(this.cluster.curves);
    this.timeline.draw(this.cluster);
  }

  find(event) {
    event.preventDefault();
    const text = new FormData(event.target).get("id").trim();
    location.hash = text ? linkOfSearch(text, this.cluster.types) : "";
  }

  body() {
    const { cluster } = this;
    [...cluster.types.keys()].sort().forEach(colourOf); // the same colours on every screen
    return html`${this.head()}${this.tabs()}${this.view ? this.view.body() : this.overview()}${this.actions.body()}`;
  }

  tabs() {
    const { summary } = this.summary.data ?? {};
    const tab = (link, title, isCurrent, listing) => html`<a href=${link} aria-current=${isCurrent ? "page" : "false"}>${title}${listing?.count ? html` <b>${count(listing.count)}${listing.next ? "+" : ""}</b>` : ""}</a>`;
    return html`<nav class="tabs" aria-label="Views">${tab("#", "Cluster", !this.view)}
      ${Object.entries(LISTS).map(([name, title]) => tab(listLink(name), title, name === this.list, summary?.[name]))}</nav>`;
  }

  overview() {
    const { cluster } = this;
    return html`${cluster.processes.size ? html`
        ${this.findings()}${this.tiles()}
        <main class="overview">
          <section class="wide"><h2>Traffic <small>messages per second, by agent type</small>
            <span class="legend"><i class="line"></i>calls <i class="line dotted"></i>events <i class="line red"></i>failing</span></h2>${graph(cluster)}</section>
          <section class="narrow"><h2>Processes</h2>${this.processes()}</section>
          <section class="full"><h2>Timeline <small>one bar per handler, coloured by agent type; red failed, grey was cancelled</small></h2>
            <div>${this.timeline.canvas}</div></section>
          <section class="wide"><h2>Agent types <small>in the last 30 seconds</small></h2>${this.types()}${this.tokens()}${this.queues()}</section>
          <section class="narrow"><h2>Slowest and failed <small>in the last minute</small></h2>${this.notable()}${this.trace()}</section>
        </main>` : html`${this.allFindings.length ? this.findings() : ""}
        <p class="empty start">${cluster.atMs ? html`No processes in cluster <b>${cluster.name}</b>. They appear here as soon as they start.` : "Connecting to the cluster…"}</p>`}`;
  }

  head() {
    const { cluster, status } = this;
    const agents = [...cluster.processes.values()].reduce((sum, process) => sum + process.agents, 0);
    document.title = `${cluster.name || "zmqagents"}${this.allFindings.some((finding) => finding.level === "bad") ? " ⚠" : ""}`;
    const hosts = cluster.hosts > 1 ? ` on ${cluster.hosts} hosts` : "";
    return html`<header>
      <img src="static/icon.svg" alt="" width="26" height="26"><h1>${cluster.name || "zmqagents"}</h1>
      <span class="sub">${plural(cluster.processes.size, "process")}${hosts} · ${plural(agents, "agent")} of ${plural([...cluster.types.values()].filter((type) => type.agents).length, "type")}</span>
      <form @submit=${(event) => this.find(event)}><input name="id" placeholder="Find: type, type/key or job id" aria-label="Find agent or job" autocomplete="off" spellcheck="false"></form>
      <span class="live ${status === "live" ? "" : "off"}">${status}</span>
      <button @click=${() => this.togglePause()}>${this.isPaused ? "Resume" : "Pause"}</button>
    </header>`;
  }

  findings() {
    const found = this.allFindings;
    const all = found.length > SHOWN_FINDINGS || this.isOpen ? html`<button aria-expanded=${this.isOpen} @click=${() => { this.isOpen = !this.isOpen; this.redraw(); }}>${this.isOpen ? "Show less" : `Show all ${found.length}`}</button>` : "";
    return html`<div class="findings ${this.isOpen ? "open" : ""}"><div role="status">${found.length ? keyed(found.slice(0, this.isOpen ? undefined : SHOWN_FINDINGS), keyOf, (finding) => html`<p class=${finding.level} title="${finding.title} ${finding.text}"><span><b>${finding.link || finding.agent ? html`<a href=${finding.link ?? linkTo(finding.agent)}>${finding.title}</a>` : finding.title}</b> ${finding.text}</span></p>`) : html`<p class="calm">${calmText(this.summary)}</p>`}</div>${all}</div>`;
  }

  tiles() {
    const { curves } = this.cluster;
    const value = (name, of = name) => this.curves[name].value(curves, of);
    const tile = (name, title, number, words) => html`<section class="tile" data-name=${name}><h3>${title}</h3><p><b>${number}</b> ${words}</p>${this.curves[name].element}</section>`;
    return html`<div class="tiles">
      ${tile("calls", "Calls", count(value("calls")), "per second")}
      ${tile("events", "Events", count(value("events")), "handled per second")}
      ${tile("times", this.cluster.total?.hasLatencies ? "Median latency, with queueing" : "Median handler time", duration(value("times", "median")), `p99 ${duration(value("times", "high"))}`)}
      ${tile("failures", "Failures", percent(value("failures") / 100), "of calls")}
      ${tile("running", "Handlers running", count(value("running")), "at once")}
      ${tile("waiting", "Queued", count(value("waiting")), "messages")}
    </div>`;
  }

  processes() {
    const all = [...this.cluster.processes.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const max = Math.max(...all.map((process) => process.agents), 1);
    return html`<div class="scroll"><table class="processes"><thead><tr><th>Process</th><th>state</th><th>agents</th><th>CPU</th><th class="n">memory</th><th class="n">lag</th><th class="n">running</th></tr></thead>
      <tbody>${all.map((process) => {
        const state = process.isBusy ? "busy" : process.state;
        const types = Object.entries(process.stats?.agents ?? {}).sort();
        return html`<tr title=${process.stats ? `${process.name} on ${process.stats.host}, pid ${process.stats.pid}, ${process.stats.version}` : `${process.name} reports no statistics`}>
          <td class="process">${this.cluster.label(process.name)}</td><td class="words"><span class="state ${state}">${state}</span>${process.behind.length ? html` <span class="state" title=${process.behind.join(", ")}>behind</span>` : ""}</td>
          <td><span class="bar agents" style="width:${Math.max(2, 74 * Math.sqrt(process.agents / max))}px">${types.map(([type, number]) => html`<i title="${type}: ${number}" style="flex:${number};background:${colourOf(type)}"></i>`)}</span> <small>${count(process.agents)}</small></td>
          <td><span class="bar cpu" title=${percent(process.cpu)}><i class=${process.cpu > 0.9 ? "hot" : ""} style="width:${Math.min(100, 100 * process.cpu)}%"></i></span></td>
          <td class="n">${size(process.stats?.memory_bytes)}</td><td class="n ${process.lagS > 0.2 ? "hot" : ""}">${process.stats || process.lateS ? duration(process.lagS) : "–"}</td>
          <td class="n">${count(process.runningCount)}</td></tr>`;
      })}</tbody></table></div>`;
  }

  types() {
    const all = [...this.cluster.types.values()].filter((type) => type.agents || type.count || type.waiting || type.processes.size).sort((a, b) => b.meanRate - a.meanRate || a.name.localeCompare(b.name));
    return html`<div class="scroll"><table class="types"><thead><tr><th>Agent type</th><th class="n">agents</th><th class="n">hosts</th><th class="n">msg/s</th><th class="n">median</th><th class="n">p99</th>
      <th class="optional">1 ms … 1 min</th><th class="n">running</th><th class="n">queued</th><th class="n">cancelled</th><th class="n">failed</th></tr></thead><tbody>${keyed(all, (type) => type.name, (type) => {
        const failed = type.count ? type.failed / type.count : 0;
        return html`<tr>${typeCell(type.name)}<td class="n">${count(type.agents)}</td><td class="n">${type.processes.size}</td><td class="n">${count(type.meanRate)}</td>
          <td class="n">${duration(percentile(type.latencies, 50))}</td><td class="n">${duration(percentile(type.latencies, 99))}</td><td class="optional">${this.spread(type)}</td>
          <td class="n">${count(type.running)}</td><td class="n ${type.waiting ? "warm" : "calm"}">${count(type.waiting)}</td><td class="n calm">${count(type.cancelled)}</td><td class="n ${failed >= 0.01 ? "hot" : "calm"}">${percent(failed)}</td></tr>`;
      })}</tbody></table></div>`;
  }

  tokens() {
    const { tokens } = this.cluster;
    if (!tokens.length) return "";
    return html`<h2>Tokens <small>since the running processes started</small></h2><div class="scroll"><table class="tokens">
      <thead><tr><th>Agent type</th><th class="n">input</th><th class="n">output</th></tr></thead>
      <tbody>${keyed(tokens, ({ name }) => name, ({ name, input, output }) => html`<tr>${typeCell(name)}<td class="n">${count(input)}</td><td class="n">${count(output)}</td></tr>`)}</tbody></table></div>`;
  }

  queues() {
    const { queues } = this.cluster;
    if (!queues.length) return "";
    const wait = (seconds) => (seconds !== null && seconds < 1e-4 ? "0" : duration(seconds));
    const headings = ["slots in use", "queued", "oldest", "median wait", "p99 wait", "refused", "jobs", "oldest job"];
    const cells = (queue) => [
      queue.limit && queue.limit < Infinity ? `${count(queue.running)} of ${count(queue.limit)}` : "–",
      count(queue.depth), duration(queue.oldestS || null), wait(percentile(queue.waits, 50)), wait(percentile(queue.waits, 99)),
      count(queue.refused), count(queue.jobs), duration(queue.oldestJobS || null),
    ];
    return html`<h2>Queues <small>concurrency limits and jobs</small></h2><div class="scroll"><table class="queues">
      <thead><tr><th>Agent type</th>${headings.map((heading) => html`<th class="n">${heading}</th>`)}</tr></thead>
      <tbody>${keyed(queues, (queue) => queue.name, (queue) => html`<tr>${typeCell(queue.name)}${cells(queue).map((cell) => html`<td class="n">${cell}</td>`)}</tr>`)}</tbody></table></div>`;
  }

  spread(type) {
    const cells = distribution(type.latencies);
    const max = Math.max(...cells, 1);
    return html`<span class="spread">${cells.map((number) => html`<i style=${number ? `background:${colourOf(type.name)};opacity:${0.2 + (0.8 * number) / max}` : ""}></i>`)}</span>`;
  }

  notable() {
    const all = this.cluster.notable;
    if (!all.length) return html`<p class="empty">None seen in the last minute.</p>`;
    const chosen = this.shown;
    return html`<div class="scroll"><table class="calls"><thead><tr><th>Agent</th><th>message</th><th>sender</th><th>process</th><th class="n">time</th><th>status</th></tr></thead><tbody>${keyed(all, (run) => `${run.node} ${run.agent} ${run.began_ms}`, (run) => html`
      <tr class=${run === chosen ? "chosen" : ""} @click=${() => this.choose(run)} title=${run.error ?? ""}><td><i class="dot" style="background:${colourOf(typeOf(run.agent))}"></i>${agentLink(run.agent)}</td><td>${run.message}</td>
        <td><small>${run.sender || "client"}</small></td><td class="process" title=${run.process}><small>${this.cluster.label(run.process)}</small></td><td class="n">${duration(run.seconds)}</td><td class=${run.failed ? "hot" : "calm"}>${run.status}</td></tr>`)}</tbody></table></div>`;
  }

  get shown() {
    const all = this.cluster.notable;
    return this.chosen ?? all.find((run) => run.failed) ?? all[0];
  }

  trace() {
    const chosen = this.shown;
    if (!chosen) return "";
    const steps = this.cluster.trace(chosen).slice(0, 12);
    const from = Math.min(...steps.map(({ run }) => run.from));
    const span = Math.max(...steps.map(({ run }) => run.from + 1_000 * run.seconds)) - from || 1;
    const processes = new Set(steps.map(({ run }) => run.process)).size;
    return html`<h2><span class="name" title=${chosen.agent}>Trace of ${agentLink(chosen.agent)}</span> <small>through ${processes === 1 ? "one process" : `${processes} processes`}</small></h2>
      <div class="trace">${steps.map(({ run, depth }) => html`<div title=${`${run.message}${run.error ? `: ${run.error}` : ""}`}><span style="padding-left:${12 * Math.min(depth, 6)}px"><i class="dot" style="background:${colourOf(typeOf(run.agent))}"></i>${typeOf(run.agent)} <small>${this.cluster.label(run.process)}</small></span>
        <span class="track"><i style="left:${(100 * (run.from - from)) / span}%;width:${Math.max(0.4, (100_000 * run.seconds) / span)}%;background:${run.failed ? "var(--bad)" : colourOf(typeOf(run.agent))}"></i></span>
        <span class="n">${duration(run.seconds)}</span></div>`)}</div>`;
  }
}
