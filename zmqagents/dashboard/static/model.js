// What the page knows of the cluster. Processes only count; rates come from two samples of the same process.

import { typeOf } from "./colours.js";
import { count, duration, labels, percent, plural } from "./format.js";
import { merge, percentile, since } from "./histogram.js";
import { alertsOf, queuesOf } from "./queues.js";

const RATE_MS = 5_000; // steady to read, and a change shows at once
const WINDOW_MS = 30_000; // of times and failures, so that a few a second are enough to judge by
const RETAINED_MS = 60_000;
const MAX_RUNS = 20_000;
const MAX_NEW_RUNS = 600; // of one sample, of all processes together: more than fit on the screen
const CURVES_S = 120;
const LABEL_CHARS = 22;
const HUNG_S = 60; // longer than a call to a language model takes
const HUNG_FACTOR = 1.5; // times the p99 of the same handler, if that is longer
const LATE_S = 0.5; // of an event loop: everybody who waits for that process notices
const CALLER_ERRORS = new Set(["CallTimeoutError", "PeerLost", "UndeliverableException", "AgentNotFound", "BackpressureError"]);

const CANCELLED = "CancelledError"; // as when a reader leaves a stream: not a failure

const isFailure = (error) => Boolean(error) && error.split(":", 1)[0] !== CANCELLED;
const classOf = (error) => (isFailure(error) ? error.split(":", 1)[0] : "cancelled");
const statusOf = (run) => (run.error ? classOf(run.error) : (run.interruption ?? (run.number ? "ok" : "running")));
const keyOf = (row) => `${row.kind}|${row.sender ?? ""}|${row.to}|${row.message}|${row.error ?? ""}`;

const add = (counts, name, count) => counts.set(name, (counts.get(name) ?? 0) + count);

const byKey = (rows) => new Map((rows ?? []).map((row) => [keyOf(row), row]));

// The rows of one list: what has been counted since an earlier sample, its mean rate, and the rate since a recent one.
function changes(before, recent, now, list) {
  const seconds = (now.now_ms - recent.now_ms) / 1_000;
  const [old, young] = [byKey(before[list]), byKey(recent[list])];
  return (now[list] ?? []).map((row) => {
    const was = old.get(keyOf(row));
    const rate = ((row.count ?? 0) - (young.get(keyOf(row))?.count ?? 0)) / seconds;
    const latencies = row.error === CANCELLED ? new Map() : since(was, row);
    const count = (row.count ?? 0) - (was?.count ?? 0);
    const meanRate = (1_000 * count) / (now.now_ms - before.now_ms);
    return { ...row, sender: row.sender ?? "", error: row.error ?? "", running: row.running ?? 0, count, rate, meanRate, latencies };
  });
}

class Process {
  constructor(reported) {
    this.node = reported.node;
    this.samples = [];
    this.handled = [];
    this.called = [];
    this.cpu = 0;
    this.presentLagS = 0;
  }

  update(reported, atMs) {
    Object.assign(this, { name: reported.process, state: reported.state, types: reported.types ?? [], withdrawn: reported.withdrawn ?? [], behind: reported.behind ?? [], lateS: reported.late_s ?? 0, seenMs: atMs });
    const now = reported.figures;
    if (!now) {
      this.fade(atMs);
      return [];
    }
    const isLagging = this.stats && percentile(since(this.stats.lag, now.lag), 100) >= LATE_S;
    this.presentLagS = isLagging ? now.lag.longest_s : 0;
    while (this.samples.length > 1 && now.now_ms - this.samples[1].now_ms >= WINDOW_MS) this.samples.shift();
    const before = this.samples[0];
    const recent = this.samples.findLast((sample) => now.now_ms - sample.now_ms >= RATE_MS) ?? before;
    this.samples.push(now);
    this.stats = now;
    if (before && now.now_ms > recent.now_ms) {
      this.handled = changes(before, recent, now, "handled");
      this.called = changes(before, recent, now, "called");
      this.cpu = (1_000 * (now.cpu_s - recent.cpu_s)) / (now.now_ms - recent.now_ms);
      this.lastRows = { handled: this.handled, called: this.called };
    }
    const offset = atMs - now.now_ms; // clocks differ between machines
    const placed = (run) => ({ ...run, failed: isFailure(run.error), status: statusOf(run), process: this.name, node: this.node, from: run.began_ms + offset, seconds: run.taken_s });
    this.running = (now.runs?.running ?? []).map(placed);
    return (now.runs?.ended ?? []).map(placed);
  }

  // While a process does not respond, it does nothing: its recent rates decay, and its handlers keep running.
  fade(atMs) {
    this.running = (this.running ?? []).map((run) => ({ ...run, seconds: (atMs - run.from) / 1_000 }));
    const left = Math.max(0, 1 - (1_000 * this.lateS) / RATE_MS);
    for (const [list, rows] of Object.entries(this.lastRows ?? {})) this[list] = rows.map((row) => ({ ...row, rate: row.rate * left }));
  }

  get isLate() {
    return this.lateS > LATE_S;
  }

  get lagS() {
    return Math.max(this.lateS, this.stats?.lag?.longest_s ?? 0);
  }

  get isBusy() {
    return this.isLate || this.presentLagS > LATE_S || this.state === "busy";
  }

  get agents() {
    return Object.values(this.stats?.agents ?? {}).reduce((sum, count) => sum + count, 0);
  }

  get runningCount() {
    const reported = (this.stats?.handled ?? []).reduce((sum, row) => sum + (row.running ?? 0), 0);
    return Math.max(reported, this.isLate && this.agents ? 1 : 0); // the handler that keeps it from responding
  }

  // A finding for each kind of handler that has been running for much longer than its completed runs took.
  hungHandlers() {
    const hung = new Map();
    for (const run of this.isBusy ? [] : (this.running ?? []).filter((run) => run.seconds > HUNG_S)) {
      const key = `${typeOf(run.agent)}|${run.message}`;
      hung.set(key, [...(hung.get(key) ?? []), run]);
    }
    return [...hung.values()].flatMap((runs) => {
      const completed = new Map();
      for (const row of this.stats.handled) if (row.to === typeOf(runs[0].agent) && row.message === runs[0].message && !row.error) merge(completed, since(null, row));
      const p99S = percentile(completed, 99);
      const [oldest, ...others] = runs.filter((run) => run.seconds > HUNG_FACTOR * p99S).sort((a, b) => b.seconds - a.seconds);
      if (!oldest) return [];
      const text = `${oldest.message} has been running on ${this.name} for ${duration(oldest.seconds)}${p99S === null ? "" : `; its p99 is ${duration(p99S)}`}.${others.length ? ` ${count(others.length)} more like it.` : ""}`;
      return [{ level: "warn", kind: "hung", weight: oldest.seconds, agent: oldest.agent, title: `${oldest.agent} may be stuck:`, text }];
    });
  }

  // The findings about this process; see Cluster.diagnose.
  diagnose() {
    const found = [];
    const warn = (kind, weight, title, text) => found.push({ level: "warn", kind, weight, title, text });
    const held = (this.stats?.held ?? []).filter((stall) => this.stats.now_ms - stall.last_ms < RETAINED_MS).sort((a, b) => b.last_ms - a.last_ms);
    if (this.isBusy) {
      const lateS = Math.max(this.lateS, this.presentLagS);
      const late = lateS > LATE_S ? `its event loop lags by ${duration(lateS)}, so all its agents wait` : "it has missed heartbeats";
      const last = held.shift();
      const why = last ? ` ${last.handler} blocked it at ${last.place}: use an async API or a thread.` : "";
      warn("busy", lateS, `${this.name} is blocked:`, `${late}.${why}`);
    }
    for (const stall of held) warn("held", stall.longest_s, `${stall.handler} blocked the event loop of ${this.name} for ${duration(stall.longest_s)}:`, `at ${stall.place}. Use an async API or a thread.`);
    found.push(...this.hungHandlers());
    if (this.state === "draining") {
      found.push({ level: "info", kind: "draining", weight: this.runningCount, title: `${this.name} is draining:`, text: `${plural(this.runningCount, "handler")} running, ${plural(this.agents, "agent")} left.` });
    }
    for (const queue of this.stats?.waiting ?? []) {
      if (queue.why === "host" && queue.to) warn("host", queue.count, `${count(queue.count)} messages wait for ${queue.to}:`, `no process hosts it now, or it is migrating. They are queued on ${this.name}.`);
      if (queue.why === "room" && queue.count > 100) warn("room", queue.count, `${count(queue.count)} messages wait for ${queue.process}:`, `it is at capacity. They are queued on ${this.name}.`);
    }
    return found;
  }
}

export class Cluster {
  constructor() {
    this.name = "";
    this.atMs = 0;
    this.processes = new Map();
    this.gone = []; // {name, atMs}
    this.absent = []; // former hosts of what no process hosts now
    this.runs = [];
    this.types = new Map();
    this.edges = new Map();
    this.findings = [];
    this.notable = [];
    this.queues = [];
    this.labels = new Map();
    this.curves = { at: [], calls: [], events: [], median: [], high: [], failures: [], running: [], waiting: [] };
  }

  update(sample) {
    if (sample.at_ms <= this.atMs) return; // a new connection brings the last minute again
    this.name = sample.cluster;
    this.atMs = sample.at_ms;
    this.allowsActions = sample.allows_actions;
    this.absent = sample.absent ?? [];
    const here = new Set();
    for (const reported of sample.processes) {
      here.add(reported.node);
      if (!this.processes.has(reported.node)) this.processes.set(reported.node, new Process(reported));
      const runs = this.processes.get(reported.node).update(reported, sample.at_ms);
      const quota = Math.ceil(MAX_NEW_RUNS / sample.processes.length);
      if (runs.length > quota) runs.sort((a, b) => b.failed - a.failed || b.seconds - a.seconds).splice(quota);
      this.runs.push(...runs);
    }
    for (const [node, process] of this.processes) {
      if (here.has(node)) continue;
      this.processes.delete(node);
      this.gone.push({ name: process.name, atMs: sample.at_ms });
    }
    const names = new Set([...this.processes.values()].map((process) => process.name));
    this.gone = this.gone.filter((departed) => (!names.size || sample.at_ms - departed.atMs < RETAINED_MS) && !names.has(departed.name));
    this.runs = this.runs.filter((run) => run.from + 1_000 * run.seconds > sample.at_ms - RETAINED_MS).slice(-MAX_RUNS);
    this.labels = labels([...names, ...this.gone.map((departed) => departed.name)], LABEL_CHARS);
    this.sum();
    this.extendCurves();
    this.findings = this.diagnose();
    this.notable = this.notableRuns();
  }

  sum() {
    this.types = new Map();
    const edges = new Map();
    const type = (name) => {
      if (!this.types.has(name)) {
        this.types.set(name, { name, agents: 0, processes: new Set(), meanRate: 0, latencies: new Map(), cancelled: 0, running: 0, waiting: 0, count: 0, failed: 0, errors: new Map(), failedOn: new Map(), calls: new Map() });
      }
      return this.types.get(name);
    };
    const total = { calls: 0, events: 0, callCount: 0, failed: 0, running: 0, waiting: 0, latencies: new Map(), callerLatencies: new Map() };
    const fail = (of, row, process) => {
      of.failed += row.count;
      add(of.errors, row.error, row.count);
      add(of.failedOn, process.name, row.count);
      if (row.kind === "call") total.failed += row.count;
    };
    for (const process of this.processes.values()) {
      total.running += process.runningCount;
      for (const name of process.types) type(name).processes.add(process.node);
      for (const [name, count] of Object.entries(process.stats?.agents ?? {})) {
        type(name).agents += count;
      }
      for (const row of process.handled) {
        const of = type(row.to);
        of.meanRate += row.meanRate;
        of.count += row.count;
        of.running += row.running;
        if (row.error === CANCELLED) of.cancelled += row.count;
        merge(of.latencies, row.latencies);
        total[row.kind === "call" ? "calls" : "events"] += row.rate;
        if (row.kind === "call") {
          total.callCount += row.count;
          merge(total.latencies, row.latencies);
          add(of.calls, row.error, row.count);
        }
        if (isFailure(row.error) && row.count) fail(of, row, process);
        const key = `${row.sender}|${row.to}|${row.kind}`;
        const edge = edges.get(key) ?? { sender: row.sender, to: row.to, kind: row.kind, rate: 0, count: 0, failed: 0 };
        edge.rate += row.rate;
        edge.count += row.count;
        if (isFailure(row.error)) edge.failed += row.count;
        edges.set(key, edge);
      }
      for (const row of process.called) merge(total.callerLatencies, row.latencies);
      for (const queue of process.stats?.waiting ?? []) {
        total.waiting += queue.count;
        if (queue.to) type(queue.to).waiting += queue.count;
      }
    }
    this.queues = queuesOf(this.processes.values());
    for (const queue of this.queues) {
      total.waiting += queue.depth;
      type(queue.name).waiting += queue.depth;
    }
    this.addUnhandled(type, fail, total);
    for (const [key, edge] of edges) {
      if (edge.rate > 0) edge.atMs = this.atMs;
      else edge.atMs = this.edges.get(key)?.atMs ?? 0;
      if (this.atMs - edge.atMs > RETAINED_MS) edges.delete(key);
    }
    this.edges = edges;
    const hasLatencies = total.callerLatencies.size > 0; // else all calls stay within their processes
    const times = hasLatencies ? total.callerLatencies : total.latencies;
    this.total = { ...total, hasLatencies, failures: total.callCount ? total.failed / total.callCount : 0, median: percentile(times, 50), high: percentile(times, 99) };
  }

  // Calls that failed for their callers, but in no handler. A handler may raise the same exception that its caller sees.
  addUnhandled(type, fail, total) {
    for (const process of this.processes.values()) {
      for (const row of process.called) {
        if (!CALLER_ERRORS.has(row.error) || !row.count) continue;
        const of = type(row.to);
        const both = Math.min(row.count, of.calls.get(row.error) ?? 0);
        add(of.calls, row.error, -both);
        const count = row.count - both;
        if (!count) continue;
        of.count += count;
        total.callCount += count;
        fail(of, { ...row, count }, process);
      }
    }
  }

  extendCurves() {
    const { total, curves } = this;
    const point = { at: this.atMs / 1_000, calls: total.calls, events: total.events, median: total.median, high: total.high, failures: 100 * total.failures, running: total.running, waiting: total.waiting };
    for (const [name, value] of Object.entries(point)) curves[name].push(value);
    while (curves.at[0] < point.at - CURVES_S) for (const values of Object.values(curves)) values.shift();
  }

  label(name) {
    return this.labels.get(name) ?? name;
  }

  get tokens() {
    const [input, output] = [new Map(), new Map()];
    for (const { stats } of this.processes.values()) {
      for (const [name, tokens] of Object.entries(stats?.input_tokens ?? {})) add(input, name, tokens);
      for (const [name, tokens] of Object.entries(stats?.output_tokens ?? {})) add(output, name, tokens);
    }
    return [...new Set([...input.keys(), ...output.keys()])].sort().map((name) => ({ name, input: input.get(name) ?? 0, output: output.get(name) ?? 0 }));
  }

  get hosts() {
    return new Set([...this.processes.values()].map((process) => process.stats?.host).filter(Boolean)).size;
  }

  // What a person should know, most urgent first: {level, kind, weight, title, text, agent?}. The first of each kind
  // comes before the second of any, so that many alike don't hide another.
  diagnose() {
    const found = [];
    const commonest = (counts) => [...counts].sort((a, b) => b[1] - a[1])[0];
    const failing = [...this.types.values()].filter((type) => type.failed >= 3 && type.failed / type.count >= 0.01);
    const causes = new Map(failing.map((type) => [type, failing.filter((other) => other !== type && this.edges.get(`${type.name}|${other.name}|call`)?.failed && commonest(other.errors)[0] === commonest(type.errors)[0])]));
    for (const type of failing) {
      if (causes.get(type).length) continue; // it passes on what others fail with
      const part = type.failed / type.count;
      const callers = new Set([type]);
      for (const callee of callers) for (const [caller, of] of causes) if (of.includes(callee)) callers.add(caller);
      const also = [...callers].slice(1).map((caller) => caller.name);
      const [error, times] = commonest(type.errors);
      const [process, there] = commonest(type.failedOn);
      const nearly = there / type.failed > 0.8 && type.processes.size > 1 ? `, nearly all on ${process}` : "";
      const mostly = times / type.failed < 0.8 ? "mostly " : "";
      found.push({ level: "bad", kind: "fails", weight: part, title: `${type.name} fails ${percent(part)} of its messages:`, text: `${mostly}${error}${nearly}.${also.length ? ` Affected callers: ${also.join(", ")}.` : ""}` });
    }
    for (const process of this.processes.values()) found.push(...process.diagnose());
    found.push(...this.queues.flatMap(alertsOf), ...this.hostFindings());
    for (const host of this.absent) {
      const until = new Date(host.until_ms).toLocaleString("en", { weekday: "short", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
      found.push({ level: "warn", kind: "absent", weight: host.until_ms, title: `${host.process} ${host.fate === "died" ? "died" : "left the cluster"}:`, text: `it hosted ${host.hosted} until ${until}, and no process has taken over.` });
    }
    for (const departed of this.gone.filter(({ name }) => !this.absent.some((host) => host.process === name))) {
      const seconds = Math.round((this.atMs - departed.atMs) / 1_000);
      found.push({ level: "info", kind: "gone", weight: departed.atMs, title: `${departed.name} left the cluster`, text: `${seconds < 120 ? `${seconds} s` : duration(seconds)} ago.` });
    }
    const lost = new Map();
    for (const process of this.processes.values()) {
      for (const [topic, letters] of Object.entries(process.stats?.dead_letters ?? {})) {
        const before = process.samples[0]?.dead_letters?.[topic] ?? 0;
        const isStored = ["(job)", "(reminder)"].includes(topic); // these are no events, and the store's alert has them
        if (letters > before && !isStored) lost.set(topic, (lost.get(topic) ?? 0) + letters - before);
      }
    }
    for (const [topic, letters] of lost) found.push({ level: "warn", kind: "lost", weight: letters, title: `Events of topic ${topic} are undeliverable:`, text: `${count(letters)} in the last ${WINDOW_MS / 1_000} s.` });
    const kinds = new Map();
    for (const finding of found.sort((a, b) => b.weight - a.weight)) {
      add(kinds, finding.kind, 1);
      finding.place = kinds.get(finding.kind);
    }
    const order = { bad: 0, warn: 1, info: 2 };
    return found.sort((a, b) => order[a.level] - order[b.level] || a.place - b.place);
  }

  // Splits, lost stores and older app versions. Processes with the same problem share one finding.
  hostFindings() {
    const found = new Map();
    const report = (process, level, kind, [singular, many], text) => {
      const names = [...(found.get(kind + text)?.names ?? []), process.name];
      const title = names.length === 1 ? `${names[0]} ${singular}:` : `${names.length > 2 ? `${names[0]} and ${names.length - 1} more` : names.join(" and ")} ${many}:`;
      found.set(kind + text, { level, kind, weight: names.length, title, text, names });
    };
    for (const process of this.processes.values()) {
      const { stats, withdrawn, behind } = process;
      if (stats?.split_from?.length) report(process, "bad", "split", ["sees a split cluster", "see a split cluster"], `no connection with ${stats.split_from.join(", ")}, on the same store. Check seeds, keys and firewalls.`);
      if (withdrawn.length) report(process, "bad", "store", ["has lost the store", "have lost the store"], `withdrawn from ${withdrawn.join(", ")} until it is reachable again.`);
      else if (stats?.store_reachable === false) report(process, "bad", "store", ["has lost the store", "have lost the store"], "persisted agents and jobs wait until it is reachable again.");
      for (const other of new Set(Object.values(stats?.yields_to ?? {}))) {
        report(process, "bad", "foreign-store", ["leaves stored work alone", "leave stored work alone"], `see zmqagents state claim. Cluster ${other} owns the store.`);
      }
      if (behind.length) report(process, "info", "behind", ["lags behind", "lag behind"], `${behind.join(", ")}.`);
    }
    return [...found.values()];
  }

  // The slowest and the failed handlers of the last minute, including those that still run.
  notableRuns() {
    const slowest = (runs, max) => {
      const found = [];
      for (const run of runs) {
        if (found.length === max && run.seconds <= found[max - 1].seconds) continue;
        found.push(run);
        found.sort((a, b) => b.seconds - a.seconds).splice(max);
      }
      return found;
    };
    const running = [...this.processes.values()].flatMap((process) => process.running ?? []);
    const failed = slowest(this.runs.filter((run) => run.failed), 4);
    return [...failed, ...slowest([...this.runs.filter((run) => !run.failed), ...running], 8 - failed.length)].sort((a, b) => b.seconds - a.seconds);
  }

  // What a handler and its calls led to, through all processes, as a tree in order: [{run, depth}].
  trace(chosen) {
    const all = [...this.runs, ...[...this.processes.values()].flatMap((process) => process.running ?? [])];
    const chain = chosen.chain ? all.filter((run) => run.chain === chosen.chain) : [chosen];
    chain.sort((a, b) => a.from - b.from);
    const placed = [];
    const place = (run, depth) => {
      if (placed.some((row) => row.run === run)) return;
      placed.push({ run, depth });
      const end = run.from + 1_000 * run.seconds;
      for (const next of chain) if (next !== run && next.sender === run.agent && next.from >= run.from - 5 && next.from <= end + 5) place(next, depth + 1);
    };
    for (const run of chain) if (!chain.some((other) => other !== run && other.agent === run.sender && other.from <= run.from + 5)) place(run, 0);
    for (const run of chain) place(run, 0);
    return placed;
  }
}
