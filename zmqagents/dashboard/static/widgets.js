// What the views of the store share. Templates escape every value, so text from users is never markup.

import { html } from "./vendor/lit-html.js";
import { repeat } from "./vendor/directives/repeat.js";
import { ago, classOf, count, duration, isTurn, plural } from "./format.js";

export const linkTo = (agent, job) => `#${new URLSearchParams(job === undefined ? { agent } : { agent, job })}`;
export const listLink = (list, filters = {}) => `#${new URLSearchParams([["list", list], ...Object.entries(filters).filter(([, value]) => value)])}`;
export const agentLink = (agent) => html`<a href=${linkTo(agent)} title=${agent}>${agent}</a>`;
export const userLink = (user) => (user ? html`<a href=${listLink("runs", { user })} title=${`All runs of ${user}`}>${user}</a>` : "");

export const stateOf = ({ dead, difference, state }) => (dead ? "dead letter" : difference ? "blocked" : state);
export const badge = (state) => html`<span class=${classOf(state)}>${state}</span>`;
export const warningMark = ({ warnings }) => (warnings?.length ? html` <small class="warm" title=${warnings.map((warning) => warning.text).join("\n")}>${plural(warnings.length, "warning")}</small>` : "");
export const moment = (time) => html`<time datetime=${time} title=${new Date(time).toLocaleString()}>${ago(time)}</time>`;
export const empty = (text) => html`<p class="empty">${text}</p>`;
export const problem = (text) => (text ? html`<p class="problem" role="alert">${text}</p>` : "");
export const table = (name, headings, rows) => html`<div class="scroll"><table class=${name}>
  <thead><tr>${headings.map((heading) => html`<th>${heading}</th>`)}</tr></thead><tbody>${rows}</tbody></table></div>`;

// Each item keeps its element, so what has the focus stays with it when others come and go.
export function keyed(items, keyOf, template) {
  const uses = new Map(); // `repeat` needs unique keys
  const uniqueKeyOf = (item) => {
    const key = keyOf(item);
    uses.set(key, (uses.get(key) ?? 0) + 1);
    return `${uses.get(key)} ${key}`;
  };
  return repeat(items, uniqueKeyOf, template);
}

export const rowsOf = (messages, row) => keyed(messages, ({ agent, kind, id }) => JSON.stringify([agent, kind, id]), row);

export const tokensOf = ({ usage }) => (usage?.input_tokens || usage?.output_tokens ? `${count(usage.input_tokens)} in, ${count(usage.output_tokens)} out` : "");

// A run's duration since its submission, including the time in queues and waits.
export function durationOf({ kind, state, submitted, changed, attempts }) {
  if (kind !== "job" || !changed || (state === "queued" && !attempts)) return "";
  const endMs = ["succeeded", "failed", "cancelled"].includes(state) ? Date.parse(changed) : Date.now();
  return duration(Math.max(endMs - Date.parse(submitted), 1) / 1_000);
}

// What a run was about, above its id and its error or wait.
export function runCell(run) {
  const title = isTurn(run) ? run.preview || "Turn" : html`${run.message_type} <span class="calm">${run.preview}</span>`;
  const id = run.id.replace(/^([0-9a-f]{8})[0-9a-f-]{24,}$/, "$1…");
  return html`<td class="run lead"><a href=${linkTo(run.agent, run.id)} title=${run.preview ?? ""}>${title}</a>
    <p><a class="calm" href=${linkTo(run.agent, run.id)} title=${run.id} tabindex="-1">${id}</a> <span class="note" title=${notesOf(run)}>${notesOf(run)}</span></p></td>`;
}

export const costCells = (run) => html`<td>${durationOf(run)}</td><td class="tokens">${tokensOf(run) && html`<span>${tokensOf(run)}</span>`}</td>`;

export function repetitionOf(message) {
  if (message.cron) return `${message.cron} (${message.timezone})`;
  return message.every_s ? `every ${duration(message.every_s)}` : "";
}

export function notesOf(message) {
  if (message.difference) return message.difference;
  const notes = [];
  if (message.cleaning_up) notes.push("cleaning up");
  if (message.requests) notes.push("asked for an approval or an answer");
  if (message.state === "succeeded" && message.attempts > 1) notes.push(plural(message.attempts, "attempt"));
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
