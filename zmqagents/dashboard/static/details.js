// The views of one agent, one job, and one type.

import { html } from "./vendor/lit-html.js";
import { count, duration, plural } from "./format.js";
import { List, requestCards } from "./lists.js";
import { Resource } from "./resource.js";
import { StepTree } from "./tree.js";
import { agentLink, badge, costCells, durationOf, empty, keyed, linkTo, listLink, moment, problem, repetitionOf, rowsOf, runCell, stateOf, table, tokensOf, userLink, warningMark } from "./widgets.js";

const PREVIEWED = 5;
const KINDS = { job: "Jobs", reminder: "Reminders", event: "Stored events" };

const exactly = (agent) => `"${agent}"`; // as a filter, which would otherwise take it for a prefix
const omitted = (number) => (number > 0 ? empty(`and ${count(number)} more`) : "");
const payload = (text) => (text === null ? empty(html`Hidden. <code>zmqagents dashboard --show-payloads</code> shows payloads.`) : html`<pre>${text}</pre>`);

function handler(report, view) {
  const isJob = view.stored?.messages.some((message) => message.id === report.message_id);
  const awaiting = report.stack.findLast((frame) => !frame.is_library) ?? report.stack.at(-1);
  const frame = (at) => html`<li class=${at.is_library ? "calm" : ""}><span title=${at.file}>${at.file.split(/[\\/]/).slice(-2).join("/")}:${at.line}</span> in ${at.function}
    ${at.is_library || !at.code ? "" : html`<code class=${at === awaiting ? "awaiting" : ""}>${at.code}</code>`}</li>`;
  return html`<article class="handler"><p><b>${report.message_type}</b> ${isJob ? html`<a href=${linkTo(view.agent, report.message_id)}>${report.message_id}</a>` : ""}
    for ${duration(report.running_s)}${report.sender ? html`, from ${agentLink(report.sender)}` : ""}</p><ol class="stack">${report.stack.map(frame)}</ol></article>`;
}

function messages(view, kind) {
  const { stored } = view;
  const counts = Object.entries(stored.counts[kind] ?? {});
  const listed = stored.messages.filter((message) => message.kind === kind);
  if (!listed.length && kind === "event") return "";
  const isType = !view.agent.includes("/");
  const row = (message) => html`<tr>${runCell(message)}${isType ? html`<td class="id">${agentLink(message.agent)}</td>` : ""}
    <td>${badge(stateOf(message))}${warningMark(message)}</td>${kind === "job" ? costCells(message) : ""}<td>${message.attempts}</td><td>${moment(message.submitted)}</td></tr>`;
  return html`<section class="full"><h2>${isType && kind === "job" ? "Unfinished jobs" : KINDS[kind]} <small>${stored.is_complete || !counts.length ? "" : "at least "}${counts.map(([state, number]) => `${count(number)} ${state}`).join(", ")}</small></h2>
    ${listed.length ? table(`rows runs messages ${kind}`, ["Message", ...(isType ? ["agent"] : []), "state", ...(kind === "job" ? ["duration", "tokens"] : []), "attempts", "submitted"], rowsOf(listed, row)) : empty("None.")}
    ${omitted(counts.reduce((sum, [, number]) => sum + number, 0) - listed.length)}</section>`;
}

// An agent's open requests. This view abridges them, so they are decided in the list.
function requests(open) {
  const link = (request) => html`<a href=${listLink("approvals", { prefix: exactly(request.agent), text: request.id })}>Show in full</a>`;
  return open?.length ? html`<section class="full"><h2>Open requests</h2>${requestCards(open, link)}</section>` : "";
}

function agentView(view) {
  const live = view.hosts.map((host) => host.live).filter(Boolean);
  const total = (name) => live.reduce((sum, report) => sum + report[name], 0);
  const [handlers, queue] = [live.flatMap((report) => report.handlers), live.flatMap((report) => report.queue)];
  const queued = total("queued");
  const { stored } = view;
  const isKnown = live.length === view.hosts.length;
  const nothing = empty(isKnown ? "Nothing." : "Can't tell: a host did not respond.");
  const state = stored?.state_bytes ? payload(stored.state) : empty(stored ? "Nothing is persisted." : view.store_error ? "Can't tell." : "In memory only: there is no store.");
  return html`${requests(stored?.requests)}<section class="wide"><h2>Running <small>${isKnown ? `${plural(total("running"), "handler")}, and ` : ""}where each awaits</small></h2>
      ${handlers.length ? keyed(handlers, (report) => report.message_id, (report) => handler(report, view)) : nothing}${omitted(total("running") - handlers.length)}</section>
    <section class="narrow"><h2>Queue <small>${isKnown ? plural(queued, "message") : ""}</small></h2>
      ${queue.length ? table("queue", ["Message", "waiting for"], queue.map((message) => html`<tr><td>${message.message_type}</td><td>${duration(message.waited_s)}</td></tr>`)) : nothing}
      ${omitted(queued - queue.length)}
      <h2 class="below">State <small>${stored?.state_bytes ? `${plural(stored.state_bytes, "byte")} in ${view.store}${stored.state_version > 1 ? `, version ${stored.state_version}` : ""}` : ""}</small></h2>${state}</section>
    ${stored ? Object.keys(KINDS).map((kind) => messages(view, kind)) : ""}`;
}

function difference(job, buttons) {
  const deploy = job.dead ? "Deploy code that matches its stored steps, and resume it." : "It continues by itself once a worker's code matches its stored steps.";
  return html`<section class="full difference"><h2>Its replay differs <span class="buttons">${buttons}</span></h2><p class="warning">${job.difference}</p>
    <p>It has stopped before acting on the difference, and keeps its steps and signals. ${deploy}
      Or keep the stored results with <code>zmqagents jobs resume --changed keep</code>, or run the changed steps with <code>--changed run</code>.</p></section>`;
}

function jobView(view, id, actions, tree) {
  const { job } = view;
  if (!job) return view.store_error ? "" : html`<section class="full">${empty(`${view.agent} has no job ${id}. Finished jobs are deleted after their retention time.`)}</section>`;
  const running = view.hosts.flatMap((host) => host.live?.handlers ?? []).filter((report) => report.message_id === job.id);
  const facts = [
    ["State", html`${badge(stateOf(job))}${job.cleaning_up ? ", cleaning up" : ""}`], ["Message", job.message_type], ["User", userLink(job.user)], ["Sender", job.sender && agentLink(job.sender)], ["Parent job", job.parent && html`<a href=${linkTo(...job.parent)}>${job.parent.join(" ")}</a>`], ["Submitted", moment(job.submitted)],
    ["Duration", durationOf(job)], ["Tokens", tokensOf(job)], ["Waits for", job.waits_for], [job.waits_for ? "Wait ends" : "Due", job.due && job.state !== "running" && moment(job.due)], ["Repeats", repetitionOf(job)],
    ["Attempts", `${job.attempts}${job.crashes ? `, ${job.crashes} of them crashed` : ""}`], ["Last error", !job.cause && !job.difference && job.last_error], ["Deleted", job.expires && moment(job.expires)],
  ];
  return html`${job.difference ? difference(job, actions.decisionButtons(job, view.store)) : job.cause ? html`<section class="full"><h2>Cause</h2><pre class="cause">${job.cause}</pre></section>` : ""}
    ${job.warnings.length ? html`<section class="full"><h2>Warnings <small>what a replay could not vouch for</small></h2>
      ${job.warnings.map((warning) => html`<p class="warning">${warning.text}${warning.accepted ? html` <small>accepted by a resume or retry</small>` : ""}</p>`)}</section>` : ""}
    <section class="full history"><h2>Timeline <small>attempts, steps, waits and children</small></h2>${tree.render(job, (step) => actions.redoButton(job, step, view.store))}</section>
    <section class="narrow"><h2>Status <span class="buttons">${actions.messageButtons(job, view.store)}</span></h2><dl>${facts.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl></section>
    <section class="wide"><h2>Message</h2>${payload(job.message ?? job.damaged)}${job.result === null ? "" : html`<h2 class="below">Result</h2>${payload(job.result)}`}</section>
    ${running.length ? html`<section class="full"><h2>Running <small>and where it awaits</small></h2>${running.map((report) => handler(report, view))}</section>` : ""}
    ${job.traceback ? html`<section class="full"><h2>Traceback</h2><pre>${job.traceback}</pre></section>` : ""}`;
}

export class Details {
  constructor(page, query) {
    Object.assign(this, { page, agent: query.get("agent"), job: query.get("job") });
    this.type = this.agent.split("/", 1)[0];
    this.tree = new StepTree({ redraw: () => page.redraw(), textOf: String, block: (text) => html`<pre tabindex="0">${text}</pre>`, linkTo });
    this.resource = new Resource(page, `inspect?${query}`);
    const previewed = this.agent === this.type && this.job === null ? ["list=dead", "list=runs&state=failed", "list=approvals"] : [];
    this.previews = previewed.map((filters) => new List(page, new URLSearchParams(`${filters}&prefix=${encodeURIComponent(this.type)}/`), PREVIEWED));
  }

  get resources() {
    return [this.resource, ...this.previews.map((list) => list.resource)];
  }

  sections(view) {
    if (this.job !== null) return jobView(view, this.job, this.page.actions, this.tree);
    if (this.agent !== this.type) return agentView(view);
    return view.stored ? [this.previews.map((list) => list.preview()), Object.keys(KINDS).map((kind) => messages(view, kind))] : "";
  }

  body() {
    const { agent, type, job, resource } = this;
    const view = resource.data;
    const path = [[linkTo(type), type], ...(agent === type ? [] : [[linkTo(agent), agent]]), ...(job === null ? [] : [[linkTo(agent, job), job]])];
    return html`<nav aria-label="Breadcrumb">${path.map(([link, name], index) => (index === path.length - 1 ? html`<b>${name}</b>` : html`<a href=${link}>${name}</a> <small>›</small> `))}
        ${job === null ? html`<a class="more" href=${listLink("runs", { prefix: agent === type ? `${type}/` : exactly(agent) })}>all runs</a>` : ""}<output>${view?.location ?? (resource.error ? "Unknown." : "Loading…")}</output></nav>
      ${problem(resource.problem || (view?.store_error && `Can't tell what is stored. The store can't be read: ${view.store_error}`))}<main class="details">${view ? this.sections(view) : ""}</main>`;
  }
}
