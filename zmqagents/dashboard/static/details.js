// The views of one agent, one job, and the unfinished messages of a type. The URL's fragment selects one.

import { html } from "./vendor/lit-html.js";
import { ago, count, duration, plural } from "./format.js";

const REFRESH_MS = 2_000;
const SLOW_FACTOR = 10; // a view that takes long to load, such as a job with many large steps, is refreshed less often
const KINDS = { job: "Jobs", reminder: "Reminders", event: "Stored events" };
const STATE_CLASSES = { failed: "hot", "dead letter": "hot", "timed out": "warm", waiting: "warm", running: "good", cancelled: "calm", suspended: "calm", interrupted: "calm", abandoned: "calm", "late signal": "calm", "cut off": "calm", retrying: "warm", unread: "warm" };

export const linkTo = (agent, job) => `#${new URLSearchParams(job === undefined ? { agent } : { agent, job })}`;
export const agentLink = (agent) => html`<a href=${linkTo(agent)} title=${agent}>${agent}</a>`;

// "type/key", "type/key job-id" or "type". A key that contains spaces can be quoted.
export function linkOfSearch(text) {
  const [, quoted, plain, job] = text.match(/^(?:"(.+)"|(\S+))(?:\s+(.+))?$/s);
  const agent = quoted ?? plain;
  return linkTo(job !== undefined && !agent.includes("/") ? `${agent}/default` : agent, job);
}

const stateOf = (message) => (message.dead ? "dead letter" : message.state);
const classOf = (state) => STATE_CLASSES[state.split(",", 1)[0]] ?? ""; // also of "failed, released"
const badge = (state) => html`<span class=${classOf(state)}>${state}</span>`;
const moment = (time) => html`<time datetime=${time} title=${new Date(time).toLocaleString()}>${ago(time)}</time>`;
const clock = (time) => new Date(time).toLocaleString("sv").replace(new Date().toLocaleDateString("sv"), ""); // ISO order; no date for today
const empty = (text) => html`<p class="empty">${text}</p>`;
const omitted = (number) => (number > 0 ? empty(`and ${count(number)} more`) : "");
const table = (name, headings, rows) => html`<div class="scroll"><table class=${name}><thead><tr>${headings.map((one) => html`<th>${one}</th>`)}</tr></thead><tbody>${rows}</tbody></table></div>`;
const payload = (text) => (text === null ? empty(html`Hidden. <code>zmqagents dashboard --show-payloads</code> shows payloads.`) : html`<pre>${text}</pre>`);

function notesOf(message) {
  const isDelayed = message.state === "queued" && Date.parse(message.due) > Date.now();
  return [
    message.cleaning_up && "cleaning up",
    message.waits_for ? `waits for ${message.waits_for}${message.due && message.state !== "running" ? `, ends ${ago(message.due)}` : ""}` : isDelayed && `due ${ago(message.due)}`,
    message.every_s && `every ${duration(message.every_s)}`,
    !["succeeded", "waiting"].includes(message.state) && message.last_error,
  ].filter(Boolean).join("; ");
}

function handler(one, view) {
  const isJob = view.stored?.messages.some((message) => message.id === one.message_id);
  const awaiting = one.stack.findLast((frame) => !frame.is_library) ?? one.stack.at(-1);
  const frame = (at) => html`<li class=${at.is_library ? "calm" : ""}><span title=${at.file}>${at.file.split(/[\\/]/).slice(-2).join("/")}:${at.line}</span> in ${at.function}
    ${at.is_library || !at.code ? "" : html`<code class=${at === awaiting ? "awaiting" : ""}>${at.code}</code>`}</li>`;
  return html`<article class="handler"><p><b>${one.message_type}</b> ${isJob ? html`<a href=${linkTo(view.agent, one.message_id)}>${one.message_id}</a>` : ""}
    for ${duration(one.running_s)}${one.sender ? html`, from ${agentLink(one.sender)}` : ""}</p><ol class="stack">${one.stack.map(frame)}</ol></article>`;
}

function messages(view, kind) {
  const { stored } = view;
  const counts = Object.entries(stored.counts[kind] ?? {});
  const listed = stored.messages.filter((one) => one.kind === kind);
  if (!listed.length && kind === "event") return "";
  const isType = !view.agent.includes("/");
  const row = (one) => html`<tr><td class="id"><a href=${linkTo(one.agent, one.id)} title=${one.id}>${one.id}</a></td>${isType ? html`<td class="id">${agentLink(one.agent)}</td>` : ""}
    <td>${one.message_type}</td><td>${badge(stateOf(one))}</td><td>${one.attempts}</td><td>${moment(one.submitted)}</td><td class="note" title=${notesOf(one)}>${notesOf(one)}</td></tr>`;
  return html`<section class="full"><h2>${KINDS[kind]} <small>${stored.is_complete || !counts.length ? "" : "at least "}${counts.map(([state, number]) => `${count(number)} ${state}`).join(", ")}</small></h2>
    ${listed.length ? table(`messages ${kind}`, ["Id", ...(isType ? ["agent"] : []), "message", "state", "attempts", "submitted", ""], listed.map(row)) : empty("None.")}
    ${omitted(counts.reduce((sum, [, number]) => sum + number, 0) - listed.length)}</section>`;
}

function agentView(view) {
  const live = view.hosts.map((host) => host.live).filter(Boolean);
  const total = (name) => live.reduce((sum, one) => sum + one[name], 0);
  const [handlers, queue] = [live.flatMap((one) => one.handlers), live.flatMap((one) => one.queue)];
  const queued = total("queued");
  const isQueueKnown = live.every((one) => one.queued !== null);
  const { stored } = view;
  const state = stored?.state_bytes ? payload(stored.state) : empty(stored ? "Nothing is persisted." : view.store_error ? "Unknown." : "In memory only: there is no store.");
  return html`<section class="wide"><h2>Running <small>${plural(total("running"), "handler")}, and where each awaits</small></h2>
      ${handlers.length ? handlers.map((one) => handler(one, view)) : empty("Nothing.")}${omitted(total("running") - handlers.length)}</section>
    <section class="narrow"><h2>Queue <small>${isQueueKnown ? plural(queued, "message") : ""}</small></h2>
      ${queue.length ? table("queue", ["Message", "waiting for"], queue.map((one) => html`<tr><td>${one.message_type}</td><td>${duration(one.waited_s)}</td></tr>`)) : empty(isQueueKnown ? "Nothing." : "Unknown: its host runs an earlier release.")}
      ${omitted(queued - queue.length)}
      <h2 class="below">State <small>${stored?.state_bytes ? `${plural(stored.state_bytes, "byte")} in ${view.store}${stored.state_version > 1 ? `, version ${stored.state_version}` : ""}` : ""}</small></h2>${state}</section>
    ${stored ? Object.keys(KINDS).map((kind) => messages(view, kind)) : ""}`;
}

function timeline(entries) {
  const from = Math.min(...entries.map((one) => Date.parse(one.started)));
  const span = Math.max(...entries.map((one) => Date.parse(one.started) + 1_000 * (one.duration_s ?? 0))) - from || 1;
  const row = (one) => html`<tr class=${one.kind}><td><time datetime=${one.started} title=${new Date(one.started).toLocaleString()}>${clock(one.started)}</time></td>
    <td class="id" title=${one.name}><small>${one.kind}</small> ${one.child ? html`<a href=${linkTo(...one.child)}>${one.name}</a>` : one.name}</td><td>${badge(one.status)}</td><td>${one.duration_s === null ? "" : duration(one.duration_s)}</td>
    <td class="gantt"><div class="track"><i class=${classOf(one.status)} style="left:min(${(100 * (Date.parse(one.started) - from)) / span}%, 100% - 3px);width:${(100_000 * (one.duration_s ?? 0)) / span}%"></i></div></td>
    <td class="note" title=${[one.detail, one.payload].filter(Boolean).join("\n")}>${one.detail}${one.deadline ? `${one.kind === "step" ? "; next try" : "ends"} ${ago(one.deadline)}` : ""} ${one.payload === null ? "" : html`<code>${one.payload}</code>`}</td></tr>`;
  return table("history", ["Time", "event", "status", "duration", "", ""], entries.map(row));
}

function jobView(view, id) {
  const { job } = view;
  if (!job) return view.store_error ? "" : html`<section class="full">${empty(`${view.agent} has no job ${id}. Finished jobs are deleted after their retention time.`)}</section>`;
  const running = view.hosts.flatMap((host) => host.live?.handlers ?? []).filter((one) => one.message_id === job.id);
  const facts = [
    ["State", html`${badge(stateOf(job))}${job.cleaning_up ? ", cleaning up" : ""}`], ["Message", job.message_type], ["Sender", job.sender && agentLink(job.sender)], ["Parent job", job.parent && html`<a href=${linkTo(...job.parent)}>${job.parent.join(" ")}</a>`], ["Submitted", moment(job.submitted)],
    ["Waits for", job.waits_for], [job.waits_for ? "Wait ends" : "Due", job.due && job.state !== "running" && moment(job.due)], ["Repeats", job.every_s && `every ${duration(job.every_s)}`],
    ["Attempts", `${job.attempts}${job.crashes ? `, ${job.crashes} of them crashed` : ""}`], ["Last error", job.last_error], ["Deleted", job.expires && moment(job.expires)],
  ];
  return html`<section class="narrow"><h2>Status</h2><dl>${facts.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl></section>
    <section class="wide"><h2>Message</h2>${payload(job.message ?? job.damaged)}${job.result === null ? "" : html`<h2 class="below">Result</h2>${payload(job.result)}`}</section>
    ${running.length ? html`<section class="full"><h2>Running <small>and where it awaits</small></h2>${running.map((one) => handler(one, view))}</section>` : ""}
    <section class="full"><h2>Timeline <small>attempts, steps, waits and children</small></h2>${job.omitted ? empty(`${count(job.omitted)} earlier entries are left out; zmqagents jobs show prints all.`) : ""}${timeline(job.timeline)}</section>
    ${job.traceback ? html`<section class="full"><h2>Traceback</h2><pre>${job.traceback}</pre></section>` : ""}`;
}

export class Details {
  constructor(request, redraw, isPaused) {
    Object.assign(this, { request, redraw, isPaused });
    addEventListener("hashchange", () => this.open());
    this.open();
  }

  get isOpen() {
    return Boolean(this.query.get("agent"));
  }

  open() {
    Object.assign(this, { query: new URLSearchParams(location.hash.slice(1)), view: null, error: "" });
    if (this.isOpen) this.follow(this.query);
    queueMicrotask(this.redraw);
  }

  // One request at a time, until another view is opened.
  async follow(query) {
    for (let isFirst = true; query === this.query; isFirst = false) {
      const startedMs = performance.now();
      if (isFirst || !(document.hidden || this.isPaused())) {
        const update = await this.load(query);
        if (query !== this.query) return;
        Object.assign(this, update);
        this.redraw();
      }
      await new Promise((resolve) => setTimeout(resolve, Math.max(REFRESH_MS, SLOW_FACTOR * (performance.now() - startedMs))));
    }
  }

  async load(query) {
    try {
      const response = await this.request(`inspect?${query}`);
      return response.ok ? { view: await response.json(), error: "" } : { error: await response.text() };
    } catch {
      return { error: "The dashboard has stopped." };
    }
  }

  body() {
    const { view } = this;
    const [agent, job] = [this.query.get("agent"), this.query.get("job")];
    const type = agent.split("/", 1)[0];
    const path = [["#", "Cluster"], [linkTo(type), type], ...(agent === type ? [] : [[linkTo(agent), agent]]), ...(job === null ? [] : [[linkTo(agent, job), job]])];
    const problem = this.error || (view?.store_error && `The store can't be read: ${view.store_error}`);
    const sections = !view ? "" : job !== null ? jobView(view, job) : agent !== type ? agentView(view) : view.stored ? Object.keys(KINDS).map((kind) => messages(view, kind)) : "";
    return html`<nav aria-label="Breadcrumb">${path.map(([link, name], index) => (index === path.length - 1 ? html`<b>${name}</b>` : html`<a href=${link}>${name}</a> <small>›</small> `))}
        <output>${view?.location ?? "Loading…"}</output></nav>
      ${problem ? html`<p class="problem" role="alert">${problem}</p>` : ""}<main class="details">${sections}</main>`;
  }
}
