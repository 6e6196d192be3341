// A job's steps, warnings and traceback. Only `zmqagents dev` has them.

import { parse, read, session } from "./api.js";
import { html } from "./lit-html.js";
import { asText, code, copyButton, memo, preview, redraw } from "./view.js";

const duration = seconds => (seconds < 1 ? `${Math.round(seconds * 1000)} ms` : `${seconds.toFixed(1)} s`);

export class Steps {
  isOpen = false;
  /** Undefined until it is loaded; null if the job has expired. */
  job = undefined;

  constructor(agent, id) {
    this.agent = agent;
    this.id = id;
  }

  get #query() {
    return new URLSearchParams({ agent: this.agent, job: this.id });
  }

  async load() {
    const view = await read(`page/steps?${this.#query}`);
    if (view) this.job = view.job;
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
    return memo(`steps ${this.#query}`, [this.job], () => html`<div class="steps">
      ${this.job.timeline.filter(entry => entry.kind !== "submitted").map(row)}
      <a href="${session.site.dev.dashboard}#${this.#query}" target="_blank">Open in the dashboard</a>
    </div>`);
  }
}

/** Adapters store a framework's JSON as a text, and models send a tool's arguments as one. */
function unwrapped(value) {
  if (typeof value === "string" && /^\s*[[{]/.test(value)) {
    try {
      return unwrapped(parse(value));
    } catch {
      return value;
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
      ${preview(detail || (hasPayload ? payload : ""))}
      <span>${status}${seconds === null ? "" : ` · ${duration(seconds)}`}</span>
    </summary>
    ${detail ? code(detail) : null}
    ${hasPayload ? html`<div class="copyable">${code(payload)}${copyButton(asText(payload))}</div>` : null}
  </details>`;
}
