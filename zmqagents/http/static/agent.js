// A Core agent: a form for each of its messages. They are sent as jobs, which have steps and outlive a reload.

import { follow, path, read, request, session } from "./api.js";
import { html } from "./lit-html.js";
import { requestCard } from "./requests.js";
import { fieldOf } from "./schema.js";
import { Steps } from "./steps.js";
import { asLine, code, keyed, preview, redraw, redrawNextFrame, sentence, submitOnEnter } from "./view.js";

const SHOWN_JOBS = 10;
const UNFINISHED = ["queued", "running", "waiting"];

export class AgentPanel {
  /** By name: {description, field, version}. Null until the schemas are known. */
  messages = null;
  chosen = null;
  key = "default";
  /** Newest first: {id, url, status, parts, steps}. */
  jobs = [];
  note = "";
  isSending = false;

  #stream = null;
  #listings = 0;

  constructor(name) {
    this.name = name;
    this.refresh();
  }

  get agent() {
    return `${this.name}/${session.site.dev?.key_prefix ?? ""}${this.key}`;
  }

  close() {
    this.#listings = NaN; // no listing is the latest any more
    this.#stream?.events.close();
  }

  tick() {
    if (!this.messages) this.refresh();
    else if (this.jobs.some(job => UNFINISHED.includes(job.status.state))) this.#list();
  }

  async refresh() {
    const api = await read(path("openapi.json"));
    if (!api) return;
    const prefix = `/agents/${encodeURIComponent(this.name)}/{key}/calls/`;
    this.messages = new Map();
    for (const [route, { post }] of Object.entries(api.paths)) {
      if (!route.startsWith(prefix)) continue;
      const { schema } = post.requestBody.content["application/json"];
      const message = { description: post.description ?? post.summary, field: fieldOf(schema, api) };
      // The form keeps its input through a reload, unless the edit has changed the schemas that it refers to.
      const used = Object.entries(api.components.schemas).filter(([id]) => id.startsWith(post.operationId));
      this.messages.set(decodeURIComponent(route.slice(prefix.length)), { ...message, version: JSON.stringify(used) });
    }
    if (!this.messages.has(this.chosen)) [this.chosen] = this.messages.keys();
    redraw();
    await this.#list();
  }

  async #list() {
    const number = ++this.#listings;
    const base = path("agents", this.name, this.key, "jobs");
    const { agent } = this;
    const listed = await read(`${base}?limit=${SHOWN_JOBS}`);
    const jobs = await Promise.all((listed?.jobs ?? []).map(async status => {
      const url = `${base}/${encodeURIComponent(status.id)}`;
      const job = this.jobs.find(known => known.url === url) ?? { url, parts: [], steps: new Steps(agent, status.id) };
      const isCurrent = job.status?.updated === status.updated && !UNFINISHED.includes(status.state);
      if (!isCurrent) {
        job.status = (await read(url)) ?? job.status;
        await job.steps.load();
      }
      return job;
    }));
    if (!listed || number !== this.#listings) return;
    this.jobs = jobs.filter(job => job.status);
    this.#follow(this.jobs[0]);
    redraw();
  }

  /** Only the newest job streams: a browser has six connections to a server. */
  #follow(job) {
    if (job === this.#stream?.job) return;
    this.#stream?.events.close();
    this.#stream = null;
    if (!job) return;
    job.parts = [];
    const events = follow(job.url, {
      restart: () => (job.parts = []),
      part: ({ value }) => {
        job.parts.push(value);
        redrawNextFrame();
      },
      done: () => this.#list(),
      lost: () => (this.#stream = null),
    });
    this.#stream = { job, events };
  }

  async #act(url, options) {
    this.isSending = true;
    redraw();
    const { ok, body } = await request(url, options);
    this.isSending = false;
    this.note = ok ? "" : sentence(body.detail);
    redraw();
    await this.#list();
  }

  #send(event) {
    event.preventDefault();
    if (this.isSending) return; // Enter submits the form even if its button is disabled
    let body;
    try {
      body = this.messages.get(this.chosen).field.read(event.target);
    } catch {
      return; // the field shows why
    }
    const url = path("agents", this.name, this.key, "calls", this.chosen);
    this.#act(url, { method: "POST", body, headers: { Prefer: "respond-async" } });
  }

  view(inbox) {
    const isListed = id => this.jobs.some(job => job.status.id === id);
    return html`<div class="panel"><div class="column">
      ${this.messages ? this.#form() : html`<p class="empty">Loading…</p>`}
      ${inbox.viewOf(asked => asked.agent === this.agent && !isListed(asked.job))}
      ${this.jobs.map(job => keyed(job.url, this.#jobView(job, inbox)))}
    </div></div>`;
  }

  #form() {
    const message = this.messages.get(this.chosen);
    if (!message) return html`<p class="empty"><b>${this.name}</b> handles no call whose message has a JSON Schema.</p>`;
    const choose = event => {
      this.chosen = event.target.value;
      redraw();
    };
    const address = event => {
      this.key = event.target.value || "default";
      this.#list();
    };
    return html`<form class="call" @submit=${event => this.#send(event)} @keydown=${submitOnEnter}>
      <div class="row">
        <label><span>Message type</span><select @change=${choose}>
          ${[...this.messages.keys()].map(name => html`<option .selected=${name === this.chosen}>${name}</option>`)}
        </select></label>
        <label><span>Agent key</span><input .value=${this.key} @change=${address}></label>
      </div>
      <small>${message.description}</small>
      ${keyed(`${this.name} ${this.chosen} ${message.version}`, message.field.view({}))}
      <div class="row"><output>${this.note}</output><button class="primary" ?disabled=${this.isSending}>Send</button></div>
    </form>`;
  }

  #jobView({ url, status, parts, steps }, inbox) {
    const isUnfinished = UNFINISHED.includes(status.state);
    const signals = isUnfinished ? (steps.job?.awaited_signals ?? []) : []; // those without approvers
    return html`<article class="job">
      <header><b>${steps.job?.message_type}</b>${preview(steps.job?.message ?? "")}</header>
      ${parts.map(part => html`<small class="custom">${asLine(part)}</small>`)}
      ${status.state === "succeeded" ? code(status.response) : null}
      ${status.state === "failed" ? steps.failure(status.error.detail) : null}
      ${signals.map(name => requestCard(`${url} ${name}`, { kind: "signal", text: name }, body =>
        this.#act(`${url}/signals/${encodeURIComponent(name)}`, { method: "POST", body })))}
      ${inbox.viewOf(asked => asked.agent === this.agent && asked.job === status.id)}
      <footer>
        <span class=${isUnfinished ? "working" : ""}>${status.state}</span>${steps.button()}
        ${isUnfinished ? html`<button class="quiet" @click=${() => this.#act(url, { method: "DELETE" })}>Stop</button>` : null}
      </footer>
      ${steps.warnings()}${steps.timeline()}
    </article>`;
  }
}
