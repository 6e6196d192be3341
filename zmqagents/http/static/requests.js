// Approvals and questions: those of a conversation, and the inbox of approvers.

import { parse, path, read, request, session } from "./api.js";
import { approves } from "./exchanges.js";
import { html } from "./lit-html.js";
import { markdown } from "./markdown.js";
import { asLine, asText, code, keyed, redraw, reject, sentence } from "./view.js";

const TITLES = { approval: "Approval", question: "Question", review: "Review", signal: "Signal" };
const MAX_CLOSED = 50; // cards, in an inbox that never empties
const BEGUN_APPROVAL = "This was approved already, and the tool may have acted. Check that before you run it again.";
const BEGUN_QUESTION = "This was answered already, and the tool may have acted. Another answer runs it again.";

/** Whether a question takes a text as feedback, and an empty one as approval. */
export const isReview = asked => asked?.kind === "question" && asked.arguments?.["zmqagents.review"] === true;

const formOf = asked => (isReview(asked) ? "review" : asked.kind);

/** An answer in words. One that this page has just sent still holds its reason and arguments itself. */
export function decisionText(asked, answer, decision = answer ?? {}, isWithdrawal = false) {
  if (isReview(asked)) return answer === "" ? "Approved" : asLine(answer);
  const isVerdict = asked?.kind === "approval" || (asked?.kind === "signal" && typeof answer === "boolean");
  if (!isVerdict && !isWithdrawal) return asLine(answer);
  const refusal = isWithdrawal ? "Not run again" : "Declined";
  const by = decision.user ? `${isWithdrawal ? ", decided" : ""} by ${decision.user}` : "";
  const edited = decision.arguments ? ` with ${asLine(decision.arguments)}` : "";
  return `${approves(answer) ? "Approved" : refusal}${by}${edited}${decision.reason ? `: ${decision.reason}` : ""}`;
}

/**
 * A form for one request. `answer` gets the value as the API takes it.
 *
 * With an `outcome`, the card shows that, and is disabled. It retains its size, so that no other card moves under the
 * pointer. `change` takes the outcome back. `isBegun` says that an earlier answer may have had an effect.
 */
export function requestCard(key, asked, answer, { heading = TITLES[formOf(asked)], outcome, change, isBegun } = {}) {
  const failed = asked.failed_decision;
  isBegun ||= Boolean(failed) && approves(failed.answer);
  const hasArguments = asked.arguments !== null && asked.arguments !== undefined;
  const { view, read } = FORMS[formOf(asked)](asked, hasArguments, isBegun);

  function submit(event) {
    event.preventDefault();
    const fields = event.target.elements;
    try {
      answer(read(fields, event.submitter.value));
    } catch (error) {
      const jsonField = fields.reply ?? fields.edited;
      jsonField.closest("details")?.setAttribute("open", "");
      reject(jsonField, error.message);
    }
  }

  return keyed(key, html`<form class="request" @submit=${submit}>
    <header>
      <small>${heading}${asked.tool ? html` · <code>${asked.tool}</code>` : null}</small>
      <output title=${outcome ?? ""}>${outcome}</output>
      ${change ? html`<button type="button" class="quiet" @click=${change}>Change</button>` : null}
    </header>
    ${asked.message ? html`<blockquote><small>${asked.user ?? "The user"} wrote</small><p tabindex="0">${asked.message}</p></blockquote>` : null}
    ${subject(asked, hasArguments)}
    <fieldset ?disabled=${outcome !== undefined}>
      ${failed ? failedDecision(failed, answer) : null}
      ${isBegun && !failed?.binding ? html`<p class="warning">${asked.kind === "approval" ? BEGUN_APPROVAL : BEGUN_QUESTION}</p>` : null}
      ${failed?.binding ? null : view}
    </fieldset>
    ${deadline(asked)}
  </form>`);
}

function subject(asked, hasArguments) {
  if (isReview(asked)) {
    return html`<div class="message agent">${markdown(asked.text)}</div>
      <details><summary>Details</summary>${code(asked.arguments)}</details>`;
  }
  return html`<p>${asked.text || (asked.tool ? `May ${asked.tool} run?` : "The agent waits for an answer.")}</p>
    ${hasArguments ? code(asked.arguments) : null}`;
}

export function deadline({ expires }) {
  if (!expires) return null;
  const text = new Date(expires).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
  return html`<time datetime=${expires}>Expires ${text}</time>`;
}

/** Without this, a refund that has been paid would look like a new request. */
function failedDecision({ user, answer: given, binding }, answer) {
  const summary = `${user} has answered ${asLine(given)}, but the turn did not finish.`;
  if (!binding) return html`<p class="warning">${summary}</p>`;
  return html`<p class="warning">${summary} Tools may have finished, so that answer stands. They don't run again.</p>
    <div class="row"><button type="button" class="primary" @click=${() => answer(given)}>Continue the turn</button></div>`;
}

// Enter in a field would press the first button, and approve what the person may be about to decline.
const ignoreEnter = event => event.key === "Enter" && event.preventDefault();

const verdicts = html`<button class="primary" value="yes">Approve</button><button value="no">Decline</button>`;
const secondVerdicts = html`<button value="yes">Run it again</button><button value="no">Don't run it again</button>`;

/** By `formOf`. `read` takes the fields and the value of the button, and throws if a field has invalid JSON. */
const FORMS = {
  approval: (asked, hasArguments, isBegun) => ({
    view: html`
      ${hasArguments && asked.editable !== false ? html`<details><summary>Edit the arguments</summary>
        <textarea name="edited" aria-label="Arguments" rows="4" .defaultValue=${asText(asked.arguments)}></textarea>
      </details>` : null}
      <div class="row">
        <input name="reason" aria-label="Reason" placeholder="Reason (optional)" @keydown=${ignoreEnter}>
        ${isBegun ? secondVerdicts : verdicts}
      </div>`,
    read: (fields, button) => decision(asked, fields, button === "yes"),
  }),
  question: () => ({
    view: html`<div class="row">
      <input name="reply" aria-label="Answer" placeholder="Your answer" required autocomplete="off">
      <label class="check"><input type="checkbox" name="json"> JSON</label>
      <button class="primary">Answer</button>
    </div>`,
    read: fields => (fields.json.checked ? parse(fields.reply.value) : fields.reply.value),
  }),
  // Enter presses the first button, which needs a text. Approve is off while it would discard one.
  review: () => ({
    view: html`<div class="row">
      <input name="reply" aria-label="Feedback" placeholder="What should change?" required autocomplete="off"
        @input=${({ target }) => (target.form.elements.approve.disabled = target.value !== "")}>
      <button>Send feedback</button>
      <button class="primary" name="approve" formnovalidate>Approve</button>
    </div>`,
    read: fields => fields.reply.value,
  }),
  // It takes no reason: the job gets the value as it is, and an object that declines would be truthy.
  signal: asked => ({
    view: html`
      <details ?open=${!asked.group}><summary>Send another value</summary><div class="row">
        <input name="reply" aria-label="Value" placeholder="JSON" autocomplete="off" @keydown=${ignoreEnter}>
        <button value="json">Send value</button>
      </div></details>
      <div class="row">${verdicts}<small>The job gets <code>true</code> or <code>false</code>.</small></div>`,
    read: (fields, button) => (button === "json" ? parse(fields.reply.value) : button === "yes"),
  }),
};

function decision(asked, { reason, edited }, approved) {
  const extras = {};
  if (reason.value.trim()) extras.reason = reason.value.trim();
  if (approved && edited && edited.value !== asText(asked.arguments)) extras.arguments = parse(edited.value);
  return Object.keys(extras).length ? { approved, ...extras } : approved;
}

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
      return requestCard(`inbox ${asked.id}`, asked, answer => this.decide(asked.id, answer), { heading, outcome: this.#outcomeOf(asked) });
    });
  }

  #outcomeOf(asked) {
    const decision = this.#decisions.get(asked.id);
    if (!decision) return asked.isClosed ? "No longer open" : undefined;
    const isWithdrawal = asked.kind === "approval" && approves(asked.failed_decision?.answer) && !approves(decision.answer);
    return decisionText(asked, decision.answer, undefined, isWithdrawal);
  }
}
