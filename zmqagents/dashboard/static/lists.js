// The store's runs, approvals, dead letters and schedules, and the alerts that follow from them.

import { html } from "./vendor/lit-html.js";
import { live } from "./vendor/directives/live.js";
import { requestText } from "./actions.js";
import { ago, count, plural } from "./format.js";
import { Resource } from "./resource.js";
import { agentLink, badge, costCells, empty, linkTo, listLink, moment, problem, repetitionOf, rowsOf, runCell, stateOf, table, userLink, warningMark } from "./widgets.js";

export const LISTS = { runs: "Runs", approvals: "Approvals", dead: "Dead letters", schedules: "Schedules" };
const STATES = ["", "failed", "waiting", "running", "queued", "finished", "succeeded", "cancelled"];
const UNHOSTED_MS = 15_000; // a restart leaves a type without a host for a moment
const TYPING_MS = 250; // a filter's read can be costly, so it waits for the next key

// A search that has stopped early gives a lower bound.
const amount = (listing, noun) => `${listing.next ? "At least " : ""}${plural(listing.count, noun)}`;

// The findings from the store's summary; see Cluster.diagnose.
export function storedFindings({ data, error, isStale, age }) {
  if (error) return [{ level: "bad", title: "Can't tell what is stored.", text: error }];
  const found = isStale ? [{ level: "warn", title: "Alerts about stored work are stale:", text: `the store has not answered for ${age}.` }] : [];
  if (!data?.summary) return found;
  const { dead, failed, approvals, retrying, blocked, stopped, due_since: dueSince } = data.summary;
  const latest = ({ messages: [message] }) => `${message.agent}, ${ago(message.changed ?? message.submitted)}: ${message.last_error}`;
  if (dead.count) found.push({ level: "bad", link: listLink("dead"), title: `${amount(dead, "dead letter")}:`, text: latest(dead) });
  if (failed.count) found.push({ level: "bad", link: listLink("runs", { state: "failed" }), title: `${amount(failed, "failed run")}:`, text: latest(failed) });
  if (stopped.count) {
    const [{ agent, id, difference }] = stopped.messages;
    const waysOn = "Deploy code that matches, or open the job to keep its stored results or run the changed steps.";
    found.push({ level: "bad", link: linkTo(agent, id), title: `${amount(stopped, "blocked job")}:`, text: `${agent} ${id}: ${difference}. ${waysOn}` });
  }
  if (blocked?.count) found.push({ level: "warn", link: linkTo(blocked.messages[0].agent, blocked.messages[0].id), title: `${amount(blocked, "blocked message")}:`, text: latest(blocked) });
  if (retrying.count) found.push({ level: "warn", link: listLink("schedules"), title: `${amount(retrying, "reminder")} being retried:`, text: latest(retrying) });
  if (approvals.count) found.push({ level: "warn", link: listLink("approvals"), title: `${amount(approvals, "open request")}:`, text: "waiting for an approval or an answer." });
  for (const [type, since] of Object.entries(dueSince).sort()) {
    if (Date.now() - Date.parse(since) < UNHOSTED_MS) continue;
    found.push({ level: "warn", link: linkTo(type), title: `No process hosts ${type}:`, text: `its stored work was due ${ago(since)}.` });
  }
  return found;
}

// What to say when there are no findings. It claims no more than was checked.
export function calmText({ data }) {
  if (!data) return "Checking the store…";
  const { failed, approvals, retrying } = data.summary ?? {};
  const unchecked = [failed?.next && `runs before the latest ${count(failed.scanned)}`, approvals?.next && "some requests", retrying?.next && "some schedules"].filter(Boolean);
  return unchecked.length ? `No problem found. Not checked: ${unchecked.join(" and ")}; the lists search further.` : "Nothing needs attention.";
}

export function requestCards(requests, buttonsOf) {
  return rowsOf(requests, (request) => html`<article class="request">
    <div>${requestText(request)}<p class="calm">${request.job ? html`<a href=${linkTo(request.agent, request.job)}>${request.agent} ${request.job}</a>` : agentLink(request.agent)}
      ${request.user ? `· for ${request.user}` : ""} ${request.approvers ? `· approvers: ${request.approvers}` : ""} ${request.created ? html`· asked ${moment(request.created)}` : ""}</p></div>
    <div class="buttons">${buttonsOf(request)}</div></article>`);
}

// The cursors of the pages after the first, up to the one that the address names.
function cursorsOf(query) {
  try {
    const cursors = JSON.parse(query.get("after"));
    return Array.isArray(cursors) ? cursors : [];
  } catch {
    return []; // a link that was cut short
  }
}

export class List {
  constructor(page, query, limit = 50) {
    Object.assign(this, { page, limit });
    this.subject = query.get("list");
    this.filters = { state: query.get("state") ?? "", prefix: query.get("prefix") ?? "", text: query.get("text") ?? "", user: (this.subject === "runs" && query.get("user")) || "" };
    this.typed = { ...this.filters }; // the same, but with the spaces at either end
    this.cursors = cursorsOf(query);
    this.open();
  }

  open(delayMs = 0) {
    const { state, prefix, text, user } = this.filters;
    const query = new URLSearchParams({ subject: this.subject, state, agent: prefix, text, user, limit: this.limit, after: JSON.stringify(this.cursors.at(-1) ?? null) });
    this.resource?.stop();
    this.resource = new Resource(this.page, `list?${query}`, { delayMs });
  }

  get resources() {
    return [this.resource];
  }

  turn(cursors) {
    location.hash = listLink(this.subject, { ...this.filters, after: cursors.length && JSON.stringify(cursors) });
    scrollTo(0, 0);
  }

  // The list, its links and the address follow each key, so no field shows a filter that doesn't apply.
  filter({ name, value }) {
    this.typed[name] = value;
    this.filters[name] = value.trim();
    this.cursors = [];
    this.open(TYPING_MS);
    this.page.redraw();
    history.replaceState(null, "", listLink(this.subject, this.filters));
  }

  body() {
    const isRuns = this.subject === "runs";
    const chip = (state) => html`<a href=${listLink("runs", { ...this.filters, state })} aria-current=${state === this.filters.state}>${state || "all"}</a>`;
    const field = (name, label) => html`<input name=${name} .value=${live(this.typed[name])} placeholder=${label} aria-label=${label} autocomplete="off" spellcheck="false">`;
    return html`${problem(this.resource.problem)}<main><section class="full list">
      <div class="filters">${isRuns ? html`<div class="chips">${STATES.map(chip)}</div>` : html`<h2>${LISTS[this.subject]}</h2>`}
        <search @input=${(event) => this.filter(event.target)}>${isRuns ? field("user", "User") : ""}${field("prefix", "Agent prefix")}${field("text", "Contains")}</search></div>
      ${this.unknown() ?? this.results(this.resource.data)}</section></main>`;
  }

  // What stands for the items while nothing is known of them. Old rows stay after a failure, but not an old "None".
  unknown() {
    const { data, error } = this.resource;
    if (error && !data?.listing?.count) return empty("Can't tell.");
    if (!data) return empty("Loading…");
    return data.listing ? null : empty("There is no store, so nothing is listed. Workers get one with --state or ZMQAGENTS_STATE.");
  }

  // The first few items, as a section of another view.
  preview() {
    const { listing, store } = this.resource.data ?? {};
    const title = this.filters.state === "failed" ? "Failed runs" : LISTS[this.subject];
    return html`<section class="full"><h2>${title} ${listing?.next ? html`<a class="more" href=${listLink(this.subject, this.filters)}>more</a>` : ""}</h2>
      ${this.unknown() ?? this.matches(listing, store, "None.")}</section>`;
  }

  results({ listing, store }) {
    const { cursors } = this;
    const isFiltered = Object.values(this.filters).some(Boolean);
    return html`${this.matches(listing, store, `No ${cursors.length ? "further " : ""}${isFiltered ? "matching " : ""}${LISTS[this.subject].toLowerCase()}.`)}
      ${this.subject === "runs" && this.filters.text && !listing.count ? html`<p class="calm">The filter searches ids, agents, classes and errors, and with <code>--show-payloads</code> the start of each input. It doesn't search responses.</p>` : ""}
      <footer><small>${cursors.length ? `Page ${cursors.length + 1}: ` : ""}${count(listing.count)} shown${listing.next ? ", and more to search" : ""}, from ${store}</small>
        ${cursors.length || listing.next ? this.pager(listing) : ""}</footer>`;
  }

  // Both buttons keep their places, so a quick second click can't turn the other way.
  pager({ count: shown, next }) {
    const { cursors } = this;
    return html`<button data-repeats ?disabled=${!cursors.length} @click=${() => this.turn(cursors.slice(0, -1))}>Previous</button>
      <button data-repeats ?disabled=${!next} @click=${() => this.turn([...cursors, next])}>${shown || !next ? "Next" : "Search further"}</button>`;
  }

  matches(listing, store, none) {
    if (!listing.count) return empty(listing.next ? "No match in this part of the store, but the search has not reached the end." : none);
    return this.subject === "approvals" ? requestCards(listing.requests, (request) => this.page.actions.requestButtons(request, store)) : this.table(listing.messages, store);
  }

  table(messages, store) {
    const names = (message) => html`<td class="id lead"><a href=${linkTo(message.agent, message.id)} title=${message.id}>${message.id}</a></td><td class="id">${agentLink(message.agent)}</td><td class="id" title=${message.message_type}>${message.message_type}</td>`;
    const note = (text) => html`<td class="note" title=${text}>${text}</td>`;
    if (this.subject === "schedules") {
      const row = (message) => html`<tr>${names(message)}<td class="words">${repetitionOf(message) || "once"}</td>
        <td class="words">${message.state === "running" ? badge("running") : message.due && html`${new Date(message.due).toLocaleString("sv")} <small>${ago(message.due)}</small>`}</td>${note(message.last_error ?? "")}
        <td class="buttons">${this.page.actions.messageButtons(message, store)}</td></tr>`;
      return table("rows schedules", ["Name", "agent", "message", "repeats", "next, in your time zone", "last error", ""], rowsOf(messages, row));
    }
    const isDead = this.subject === "dead";
    const hasUsers = messages.some((message) => message.user);
    const row = (message) => html`<tr>${runCell(message)}${hasUsers ? html`<td class="id">${userLink(message.user)}</td>` : ""}<td class="id">${agentLink(message.agent)}</td><td>${isDead ? message.kind : badge(stateOf(message))}${warningMark(message)}</td>
      ${isDead ? "" : costCells(message)}<td>${moment(message.changed ?? message.submitted)}</td>
      <td class="buttons">${this.page.actions.messageButtons(message, store)}</td></tr>`;
    return table("rows runs", ["Message", ...(hasUsers ? ["user"] : []), "agent", ...(isDead ? ["kind"] : ["state", "duration", "tokens"]), "changed", ""], rowsOf(messages, row));
  }
}
