// A job's steps, warnings and traceback, from the dashboard. Only `zmqagents dev` has them.

import { parse, read, session } from "./api.js";
import { html } from "./lit-html.js";
import { asLine, code, redraw } from "./view.js";

function dashboardUrl(route, parameters) {
  const url = new URL(session.site.dev.dashboard, location.href);
  url.pathname += route;
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  return url;
}

const duration = seconds => (seconds < 1 ? `${Math.round(seconds * 1000)} ms` : `${seconds.toFixed(1)} s`);

export class Steps {
  isOpen = false;
  /** Undefined until it is loaded; null if the job has expired. */
  job = undefined;

  constructor(agent, id) {
    this.agent = agent;
    this.id = id;
  }

  async load() {
    const view = await read(dashboardUrl("inspect", { agent: this.agent, job: this.id }));
    if (view && !view.store_error) this.job = view.job;
    redraw();
  }

  toggle() {
    this.isOpen = !this.isOpen;
    if (this.isOpen) this.load();
    redraw();
  }

  button() {
    return html`<button class="quiet" aria-expanded=${this.isOpen} @click=${() => this.toggle()}>Steps</button>`;
  }

  failure(summary) {
    const { cause, traceback } = this.job ?? {};
    const [error, ...where] = (cause ?? summary).split("\n");
    return html`<div class="failure">
      <b>${error}</b>${where.length ? code(where.join("\n")) : null}
      ${traceback ? html`<details><summary>Traceback</summary>${code(traceback)}</details>` : null}
    </div>`;
  }

  warnings() {
    return this.job?.warnings.map(({ text }) => html`<p class="warning"><b>Warning:</b> ${text}</p>`);
  }

  timeline() {
    if (!this.isOpen) return null;
    if (this.job === undefined) return html`<p class="steps faint">Loading…</p>`;
    if (this.job === null) return html`<p class="steps faint">No steps are stored: it was a call, or has expired.</p>`;
    const link = `${session.site.dev.dashboard}#${new URLSearchParams({ agent: this.agent, job: this.id })}`;
    return html`<div class="steps">
      ${this.job.timeline.filter(entry => entry.kind !== "submitted").map(row)}
      <a href=${link} target="_blank">Open in the dashboard</a>
    </div>`;
  }
}

/** A payload arrives as the text of its JSON, and adapters store a framework's JSON as a text within that. */
export function unwrapped(value) {
  if (typeof value === "string" && /^\s*["[{]/.test(value)) {
    try {
      return unwrapped(parse(value));
    } catch {
      const isAbridged = value.endsWith(" ...");
      return isAbridged ? value.replace(/^"/, "").replace(/\\(["\\])/g, "$1") : value;
    }
  }
  if (Array.isArray(value)) return value.map(unwrapped);
  if (value?.constructor !== Object) return value;
  return Object.fromEntries(Object.entries(value).map(([name, member]) => [name, unwrapped(member)]));
}

function row({ kind, name, status, duration_s: seconds, detail, payload }) {
  const hasPayload = payload !== null && payload !== undefined;
  payload = unwrapped(payload);
  const label = kind === "step" ? name.replace(/^(tool \S+) \S+/, "$1").replace(/ @\d+$/, "") : `${kind} ${name}`;
  return html`<details class=${status.startsWith("failed") ? "failed" : ""}>
    <summary>
      <b title=${name}>${label}</b>
      <span class="preview">${detail || (hasPayload ? asLine(payload) : "")}</span>
      <span>${status}${seconds === null ? "" : ` · ${duration(seconds)}`}</span>
    </summary>
    ${detail ? code(detail) : null}${hasPayload ? code(payload) : null}
  </details>`;
}
