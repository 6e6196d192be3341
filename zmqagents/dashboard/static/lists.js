// The store's runs, approvals, dead letters and schedules, and the alerts that follow from them.

import { html } from "./vendor/lit-html.js";
import { requestText } from "./actions.js";
import { ago, count, plural } from "./format.js";
import { agentLink, badge, costCells, empty, linkTo, listLink, moment, problem, repetitionOf, Resource, runCell, stateOf, table, userLink, warningMark } from "./widgets.js";

export const LISTS = { runs: "Runs", approvals: "Approvals", dead: "Dead letters", schedules: "Schedules" };
const STATES = ["", "failed", "waiting", "running", "queued", "finished", "succeeded", "cancelled"];
const UNHOSTED_MS = 15_000; // a restart leaves a type without a host for a moment

// A search that has stopped early gives a lower bound.
const amount = (listing, noun) => `${listing.next ? "At least " : ""}${plural(listing.count, noun)}`;

// The findings from the store's summary; see Cluster.diagnose.
export function storedFindings({ data, error }) {
  if (error) return [{ level: "bad", title: "Stored work is unknown:", text: error }];
  if (!data?.summary) return [];
  const { dead, failed, approvals, retrying, blocked, stopped, due_since: dueSince } = data.summary;
  const latest = ({ messages: [message] }) => `${message.agent}, ${ago(message.changed ?? message.submitted)}: ${message.last_error}`;
  const found = [];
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
  return requests.map((request) => html`<article class="request">
    <div>${requestText(request)}<p class="calm">${request.job ? html`<a href=${linkTo(request.agent, request.job)}>${request.agent} ${request.job}</a>` : agentLink(request.agent)}
      ${request.user ? `· for ${request.user}` : ""} ${request.approvers ? `· approvers: ${request.approvers}` : ""} ${request.created ? html`· asked ${moment(request.created)}` : ""}</p></div>
    <div class="buttons">${buttonsOf(request)}</div></article>`);
}

export class List {
  constructor(page, query, limit = 50) {
    Object.assign(this, { page, limit });
    this.subject = query.get("list");
    this.filters = { state: query.get("state") ?? "", prefix: query.get("prefix") ?? "", text: query.get("text") ?? "", user: (this.subject === "runs" && query.get("user")) || "" };
    this.cursors = []; // of the pages after the first, up to this one
    this.open();
  }

  open() {
    const { state, prefix, text, user } = this.filters;
    const query = new URLSearchParams({ subject: this.subject, state, agent: prefix, text, user, limit: this.limit, after: JSON.stringify(this.cursors.at(-1) ?? null) });
    this.resource?.stop();
    this.resource = new Resource(this.page, `list?${query}`);
  }

  get resources() {
    return [this.resource];
  }

  turn(cursors) {
    this.cursors = cursors;
    this.open();
    this.page.redraw();
    scrollTo(0, 0);
  }

  filter(event) {
    event.preventDefault();
    const form = new FormData(event.target);
    location.hash = listLink(this.subject, { state: this.filters.state, prefix: form.get("prefix").trim(), text: form.get("text").trim(), user: form.get("user")?.trim() });
  }

  body() {
    const { data, error } = this.resource;
    const { state, prefix, text, user } = this.filters;
    const chip = (choice) => html`<a href=${listLink("runs", { state: choice, prefix, text, user })} aria-current=${choice === state}>${choice || "all"}</a>`;
    return html`${problem(error)}<main><section class="full list">
      <div class="filters">${this.subject === "runs" ? html`<div class="chips">${STATES.map(chip)}</div>` : html`<h2>${LISTS[this.subject]}</h2>`}
        <form @submit=${(event) => this.filter(event)}>
          ${this.subject === "runs" ? html`<input name="user" .value=${user} placeholder="User" aria-label="User" autocomplete="off" spellcheck="false">` : ""}
          <input name="prefix" .value=${prefix} placeholder="Agent prefix" aria-label="Agent prefix" autocomplete="off" spellcheck="false">
          <input name="text" .value=${text} placeholder="Contains" aria-label="Contains" autocomplete="off" spellcheck="false"><button>Filter</button></form></div>
      ${data ? this.results(data) : empty(error ? "Unknown." : "Loading…")}</section></main>`;
  }

  // The first few items, as a section of another view.
  preview() {
    const { listing, store } = this.resource.data ?? {};
    const title = this.filters.state === "failed" ? "Failed runs" : LISTS[this.subject];
    return html`<section class="full"><h2>${title} ${listing?.next ? html`<a class="more" href=${listLink(this.subject, this.filters)}>more</a>` : ""}</h2>
      ${listing ? this.matches(listing, store, "None.") : empty(this.resource.error || "Loading…")}</section>`;
  }

  results({ listing, store }) {
    if (!listing) return empty("There is no store, so nothing is listed. Workers get one with --state or ZMQAGENTS_STATE.");
    const { cursors } = this;
    const isFiltered = Object.values(this.filters).some(Boolean);
    return html`${this.matches(listing, store, `No ${cursors.length ? "further " : ""}${isFiltered ? "matching " : ""}${LISTS[this.subject].toLowerCase()}.`)}
      ${this.subject === "runs" && this.filters.text && !listing.count ? html`<p class="calm">The filter searches ids, agents, classes and errors, and with <code>--show-payloads</code> the start of each input. It doesn't search responses.</p>` : ""}
      <footer><small>${cursors.length ? `Page ${cursors.length + 1}: ` : ""}${count(listing.count)} shown${listing.next ? ", and more to search" : ""}, from ${store}</small>
        ${cursors.length ? html`<button @click=${() => this.turn(cursors.slice(0, -1))}>Previous</button>` : ""}
        ${listing.next ? html`<button @click=${() => this.turn([...cursors, listing.next])}>${listing.count ? "Next" : "Search further"}</button>` : ""}</footer>`;
  }

  matches(listing, store, none) {
    if (!listing.count) return empty(listing.next ? "No match in this part of the store, but the search has not reached the end." : none);
    return this.subject === "approvals" ? requestCards(listing.requests, (request) => this.page.actions.requestButtons(request, store)) : this.table(listing.messages, store);
  }

  table(messages, store) {
    const names = (message) => html`<td class="id lead"><a href=${linkTo(message.agent, message.id)} title=${message.id}>${message.id}</a></td><td class="id">${agentLink(message.agent)}</td><td>${message.message_type}</td>`;
    const note = (text) => html`<td class="note" title=${text}>${text}</td>`;
    if (this.subject === "schedules") {
      const row = (message) => html`<tr>${names(message)}<td>${repetitionOf(message) || "once"}</td>
        <td>${message.state === "running" ? badge("running") : message.due && html`${new Date(message.due).toLocaleString("sv")} <small>${ago(message.due)}</small>`}</td>${note(message.last_error ?? "")}
        <td class="buttons">${this.page.actions.messageButtons(message, store)}</td></tr>`;
      return table("rows", ["Name", "agent", "message", "repeats", "next, in your time zone", "last error", ""], messages.map(row));
    }
    const isDead = this.subject === "dead";
    const hasUsers = messages.some((message) => message.user);
    const row = (message) => html`<tr>${runCell(message)}${hasUsers ? html`<td class="id">${userLink(message.user)}</td>` : ""}<td class="id">${agentLink(message.agent)}</td><td>${isDead ? message.kind : badge(stateOf(message))}${warningMark(message)}</td>
      ${isDead ? "" : costCells(message)}<td>${moment(message.changed ?? message.submitted)}</td>
      <td class="buttons">${this.page.actions.messageButtons(message, store)}</td></tr>`;
    return table("rows runs", ["Message", ...(hasUsers ? ["user"] : []), "agent", ...(isDead ? ["kind"] : ["state", "duration", "tokens"]), "changed", ""], messages.map(row));
  }
}
