// What the views of the store share. Templates escape every value, so text from users is never markup.

import { html } from "./vendor/lit-html.js";
import { ago, duration, plural } from "./format.js";

const REFRESH_MS = 2_000;
const SLOW_FACTOR = 10; // what takes long to load, such as a job with many large steps, is refreshed less often
const STATE_CLASSES = {
  failed: "hot", "dead letter": "hot", running: "good",
  "timed out": "warm", waiting: "warm", retrying: "warm", unread: "warm",
  cancelled: "calm", suspended: "calm", interrupted: "calm", abandoned: "calm", "late signal": "calm", "cut off": "calm",
};

export const linkTo = (agent, job) => `#${new URLSearchParams(job === undefined ? { agent } : { agent, job })}`;
export const listLink = (list, filters = {}) => `#${new URLSearchParams([["list", list], ...Object.entries(filters).filter(([, value]) => value)])}`;
export const agentLink = (agent) => html`<a href=${linkTo(agent)} title=${agent}>${agent}</a>`;

export const stateOf = (message) => (message.dead ? "dead letter" : message.state);
export const classOf = (state) => STATE_CLASSES[state.split(",", 1)[0]] ?? ""; // also of "failed, released"
export const badge = (state) => html`<span class=${classOf(state)}>${state}</span>`;
export const warningMark = ({ warnings }) => (warnings?.length ? html` <small class="warm" title=${warnings.map((one) => one.text).join("\n")}>${plural(warnings.length, "warning")}</small>` : "");
export const moment = (time) => html`<time datetime=${time} title=${new Date(time).toLocaleString()}>${ago(time)}</time>`;
export const empty = (text) => html`<p class="empty">${text}</p>`;
export const problem = (text) => (text ? html`<p class="problem" role="alert">${text}</p>` : "");
export const table = (name, headings, rows) => html`<div class="scroll"><table class=${name}>
  <thead><tr>${headings.map((one) => html`<th>${one}</th>`)}</tr></thead><tbody>${rows}</tbody></table></div>`;

export function repetitionOf(message) {
  if (message.cron) return `${message.cron} (${message.timezone})`;
  return message.every_s ? `every ${duration(message.every_s)}` : "";
}

export function notesOf(message) {
  const notes = [];
  if (message.cleaning_up) notes.push("cleaning up");
  if (message.waits_for) {
    const hasDeadline = message.due && message.state !== "running";
    notes.push(`waits for ${message.waits_for}${hasDeadline ? `, ends ${ago(message.due)}` : ""}`);
  } else if (message.state === "queued" && Date.parse(message.due) > Date.now()) {
    notes.push(`due ${ago(message.due)}`);
  }
  notes.push(repetitionOf(message));
  if (!["succeeded", "waiting"].includes(message.state)) notes.push(message.last_error);
  return notes.filter(Boolean).join("; ");
}

// One of the server's documents, loaded again and again, one request at a time, until `stop`.
export class Resource {
  constructor(page, path, refreshMs = REFRESH_MS) {
    Object.assign(this, { page, path, refreshMs, data: null, error: "", isStopped: false, wake: () => {} });
    this.follow();
  }

  stop() {
    this.isStopped = true;
  }

  refresh() {
    this.isDue = true;
    this.wake();
  }

  async follow() {
    this.isDue = true;
    while (!this.isStopped) {
      const startedMs = performance.now();
      if (this.isDue || !(document.hidden || this.page.isPaused)) {
        this.isDue = false;
        await this.load();
        this.page.redraw();
      }
      if (this.isDue) continue; // an action has ended while the request was under way
      await new Promise((resolve) => {
        this.wake = resolve;
        setTimeout(resolve, Math.max(this.refreshMs, SLOW_FACTOR * (performance.now() - startedMs)));
      });
    }
  }

  async load() {
    try {
      const response = await this.page.server.get(this.path);
      if (response.ok) Object.assign(this, { data: await response.json(), error: "" });
      else this.error = await response.text();
    } catch {
      this.error = "The dashboard has stopped.";
    }
  }
}
