// A Core agent: a form for each of its messages. They are sent as jobs, which have steps and outlive a reload.

import { follow, path, read, request, session } from "./api.js";
import { dataFields, losses } from "./composer.js";
import { Draft } from "./draft.js";
import { html } from "./lit-html.js";
import { Outbox, mayHaveArrived } from "./outbox.js";
import { requestCard } from "./requests.js";
import { fieldOf } from "./schema.js";
import { Steps } from "./steps.js";
import { asLine, code, keyed, preview, redraw, redrawNextFrame, sentence, submitOnEnter } from "./view.js";

const DEFAULT_KEY = "default";
const SHOWN_JOBS = 10;
const UNFINISHED = ["queued", "running", "waiting"];

export class AgentPanel {
  /** By name: {description, form, draft}. Null until the schemas are known. */
  messages = null;
  /** Newest first: {id, url, status, parts, steps}. */
  jobs = [];
  note = "";
  isSending = false;

  /** What the form has for the key and for the message type. Either may be empty. */
  #entered;
  #moved;
  /** Why the key can't be used. */
  #keyProblem = "";
  /** By agent key. */
  #outboxes = new Map();
  #stream = null;
  #listings = 0;

  /** `moved` is called when the `address` has changed. */
  constructor(name, { key, message }, moved) {
    this.name = name;
    this.#entered = { key: key ?? DEFAULT_KEY, message };
    this.#moved = moved;
    this.refresh();
  }

  get key() {
    return this.#entered.key || DEFAULT_KEY;
  }

  /** The message type. An edit may have removed the one that was chosen. */
  get chosen() {
    const { message } = this.#entered;
    return this.messages.has(message) ? message : this.messages.keys().next().value;
  }

  /** The parameters of the page's address. */
  get address() {
    const { message } = this.#entered;
    return { agent: this.name, ...(this.key !== DEFAULT_KEY && { key: this.key }), ...(message && { message }) };
  }

  /** A browser resolves these in a URL, however they are escaped. */
  get #isKeyRelative() {
    return this.key === "." || this.key === "..";
  }

  get #outbox() {
    if (!this.#outboxes.has(this.key)) this.#outboxes.set(this.key, new Outbox(`${path("agents", this.name, this.key)} sent`));
    return this.#outboxes.get(this.key);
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
    const earlier = this.messages;
    this.messages = new Map();
    for (const [route, { post }] of Object.entries(api.paths)) {
      if (!route.startsWith(prefix)) continue;
      const { schema } = post.requestBody.content["application/json"];
      const name = decodeURIComponent(route.slice(prefix.length));
      // The fields are drawn again only if an edit has changed the schemas that they refer to.
      const used = Object.entries(api.components.schemas).filter(([id]) => id.startsWith(post.operationId));
      this.messages.set(name, {
        description: post.description ?? post.summary,
        form: { ...fieldOf(schema, api), version: JSON.stringify(used) },
        draft: earlier?.get(name)?.draft ?? new Draft(`${path("agents", this.name, name)} draft`),
      });
    }
    redraw();
    await this.#list();
  }

  async #list() {
    const number = ++this.#listings;
    if (this.#isKeyRelative) return;
    const base = path("agents", this.name, this.key, "jobs");
    const { agent } = this;
    const { ok, body } = await request(`${base}?limit=${SHOWN_JOBS}`);
    const jobs = await Promise.all((ok ? body.jobs : []).map(async status => {
      const url = `${base}/${encodeURIComponent(status.id)}`;
      const job = this.jobs.find(known => known.url === url) ?? { url, parts: [], steps: new Steps(agent, status.id) };
      const isCurrent = job.status?.updated === status.updated && !UNFINISHED.includes(status.state);
      if (!isCurrent) {
        job.status = (await read(url)) ?? job.status;
        await job.steps.load();
      }
      return job;
    }));
    if (number !== this.#listings) return;
    this.#keyProblem = body.field === "key" ? sentence(body.detail) : "";
    if (ok) this.#show(jobs.filter(job => job.status));
    redraw();
  }

  #show(jobs) {
    this.jobs = jobs;
    this.#follow(jobs[0]);
    const sent = this.#outbox.entry;
    if (jobs.some(job => job.status.id === sent?.id)) {
      this.#outbox.clear(); // only its response was lost
      this.note = "";
    }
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

  /** Sends a message or a signal. */
  async #post(url, body, headers) {
    const outbox = this.#outbox;
    const id = outbox.add([url, body]);
    this.isSending = true;
    this.note = "";
    redraw();
    const response = await request(url, { method: "POST", body, headers: { ...headers, "Idempotency-Key": id } });
    const isUnconfirmed = () => outbox.entry?.id === id;
    if (mayHaveArrived(response)) {
      await this.#list(); // it may have arrived, and then its job confirms it
      if (isUnconfirmed()) this.note = `${sentence(response.body.detail)} If you send it again, it counts only once.`;
    } else {
      outbox.clear();
      this.#report(response);
    }
    this.isSending = false;
    redraw();
  }

  #report({ ok, body }) {
    this.note = ok ? "" : sentence(body.detail);
    redraw();
    this.#list();
  }

  async #stop(url) {
    this.#report(await request(url, { method: "DELETE" }));
  }

  #send(event) {
    event.preventDefault();
    if (this.isSending || this.#isKeyRelative) return; // Enter submits the form even if its button is disabled
    let body;
    try {
      body = this.messages.get(this.chosen).form.read(event.target);
    } catch {
      return; // the field shows why
    }
    this.#post(path("agents", this.name, this.key, "calls", this.chosen), body, { Prefer: "respond-async" });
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
      this.#entered.message = event.target.value;
      this.#moved();
    };
    const rekey = event => {
      this.#entered.key = event.target.value;
      this.note = this.#keyProblem = "";
      this.#show([]);
      this.#moved();
      this.#list();
    };
    const problem = this.#isKeyRelative ? `A browser can't put the key "${this.key}" in a URL.` : this.#keyProblem;
    return html`<form class="call" @submit=${event => this.#send(event)} @keydown=${submitOnEnter}>
      <div class="row">
        <label><span>Message type</span><select @change=${choose}>
          ${[...this.messages.keys()].map(name => html`<option .selected=${name === this.chosen}>${name}</option>`)}
        </select></label>
        <label><span>Agent key</span><input .value=${this.#entered.key} placeholder=${DEFAULT_KEY}
          autocapitalize="off" spellcheck="false" @input=${rekey}></label>
      </div>
      <small>${message.description}</small>
      ${losses(message.draft)}
      ${dataFields(message.draft, message.form)}
      <div class="row">
        <output>${problem || this.note}</output>
        <button class="primary" data-once ?disabled=${this.isSending || Boolean(problem)}>Send</button>
      </div>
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
      <div class="keyed" data-once>${signals.map(name => requestCard(`${url} ${name}`, { kind: "signal", text: name }, body =>
        this.#post(`${url}/signals/${encodeURIComponent(name)}`, body)))}</div>
      ${inbox.viewOf(asked => asked.agent === this.agent && asked.job === status.id)}
      <footer>
        <span class=${isUnfinished ? "working" : ""}>${status.state}</span>${steps.button()}
        ${isUnfinished ? html`<button class="quiet" data-once @click=${() => this.#stop(url)}>Stop</button>` : null}
      </footer>
      ${steps.warnings()}${steps.timeline()}
    </article>`;
  }
}
