// The requests that wait for the user as an approver.

import { path, read, request, session } from "./api.js";
import { approves } from "./exchanges.js";
import { html } from "./lit-html.js";
import { decisionText, requestCard } from "./requests.js";
import { forget } from "./storage.js";
import { redraw, sentence } from "./view.js";

const MAX_CLOSED = 50; // cards, in an inbox that never empties

const storageKeyOf = asked => `inbox ${asked.id}`;

export class Inbox {
  /** In dev, each has its `agent` and `job` too. Those with `isClosed` stay while any is open. */
  approvals = [];
  /** Why the latest decision was refused. It outlasts the request, which may have expired. */
  note = "";
  /** The request that the address names: {id, note}. The note stands in for it while it is not listed. */
  linked = null;

  /** What this page has decided, by id: {answer, isSending}. */
  #decisions = new Map();
  #refreshes = 0;

  constructor(decided) {
    this.decided = decided;
  }

  /** Takes the id that the address has, or null. */
  link(id) {
    if (id !== this.linked?.id) this.linked = id ? { id, note: "" } : null;
    this.note = "";
  }

  async refresh() {
    const { linked } = this;
    const number = ++this.#refreshes;
    const { ok, status, body } = await request(linked ? path("approvals", linked.id) : path("approvals"));
    if (!ok && status !== 404) return;
    const approvals = ok ? body.approvals ?? [body] : [];
    const origins = session.site.dev && approvals.length ? await read(path("dev", "origins")) : {};
    // An older response may list a request that has been decided since.
    if (!origins || linked !== this.linked || number !== this.#refreshes) return;
    if (linked) linked.note ||= "This request has been decided, has expired, or is not for you to decide.";
    this.#update(approvals.map(asked => ({ ...asked, ...origins[asked.id] })));
    redraw();
  }

  /** No card moves, whoever decides its neighbour. */
  #update(open) {
    const byId = new Map(this.approvals.map(asked => [asked.id, { ...asked, isClosed: true }]));
    for (const asked of open) byId.set(asked.id, asked);
    const all = [...byId.values()];
    const closed = this.approvals.filter(asked => !asked.isClosed && byId.get(asked.id).isClosed).map(storageKeyOf);
    if (closed.length) forget(key => closed.includes(key));
    const surplus = all.filter(asked => asked.isClosed).slice(0, -MAX_CLOSED);
    this.approvals = open.length ? all.filter(asked => !surplus.includes(asked)) : [];
    for (const [id, { isSending }] of this.#decisions) {
      // One that is open although its decision has arrived has reopened, since its turn has failed.
      if (!isSending && !this.approvals.find(asked => asked.id === id)?.isClosed) this.#decisions.delete(id);
    }
  }

  async decide(id, answer) {
    const decision = { answer, isSending: true };
    this.#decisions.set(id, decision);
    redraw();
    const { ok, body } = await request(path("approvals", id), { method: "POST", body: { answer } });
    decision.isSending = false;
    if (!ok) this.#decisions.delete(id);
    this.note = ok ? "" : `Not decided: ${sentence(body.detail)}`;
    if (ok && this.linked) this.linked.note = "Your decision has been sent.";
    await this.refresh();
    this.decided();
  }

  /** Some of the requests of the agent that the page shows. Only dev knows their agents. */
  viewOf(isWanted) {
    const own = this.approvals.filter(asked => asked.agent && isWanted(asked));
    if (own.every(asked => asked.isClosed)) return null;
    return html`<aside class="inbox" aria-label="Waiting for your decision">${this.#cards(own, asked => [asked.job && `job ${asked.job}`])}</aside>`;
  }

  /** All others. They stay outside the conversation, where somebody would approve them for one of its own. */
  viewWithout(agent) {
    const others = this.approvals.filter(asked => !agent || asked.agent !== agent);
    const count = others.filter(asked => !asked.isClosed).length;
    if (!count) return null;
    const title = `${count} ${count === 1 ? "request" : "requests"} from ${session.site.dev ? "other conversations and jobs" : "other users"}`;
    return html`<details class="elsewhere" ?open=${!session.site.dev}><summary>${title}</summary>
      <aside class="inbox column" aria-label=${title}>${this.#cards(others, asked => [asked.agent, asked.job && `job ${asked.job}`])}</aside>
    </details>`;
  }

  linkedView() {
    const found = this.approvals.filter(asked => asked.id === this.linked.id);
    const content = found.length ? this.#cards(found, asked => [asked.agent]) : html`<p class="empty">${this.linked.note}</p>`;
    return html`<div class="panel"><div class="column">${content}</div></div>`;
  }

  #cards(approvals, originOf) {
    return approvals.map(asked => {
      const heading = [`For ${asked.group}${asked.user ? `, from ${asked.user}` : ""}`, ...originOf(asked)].filter(Boolean).join(" · ");
      const options = { heading, outcome: this.#outcomeOf(asked), storageKey: storageKeyOf(asked) };
      return requestCard(`inbox ${asked.id}`, asked, answer => this.decide(asked.id, answer), options);
    });
  }

  #outcomeOf(asked) {
    const decision = this.#decisions.get(asked.id);
    if (!decision) return asked.isClosed ? "No longer open" : undefined;
    const isWithdrawal = asked.kind === "approval" && approves(asked.failed_decision?.answer) && !approves(decision.answer);
    return decisionText(asked, decision.answer, undefined, isWithdrawal);
  }
}
