// The card of an approval or a question.

import { parse } from "./api.js";
import { approves } from "./exchanges.js";
import { html } from "./lit-html.js";
import { markdown } from "./markdown.js";
import { recall, remember } from "./storage.js";
import { asLine, asText, code, keyed, reject } from "./view.js";

const TITLES = { approval: "Approval", question: "Question", review: "Review", signal: "Signal" };
const BEGUN_APPROVAL = "This was approved already, and the tool may have acted. Check that before you run it again.";
const BINDING = "Tools may have finished, so that answer stands. Those don't run again. One that has failed runs again, although it may have acted.";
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
 * What is typed is stored under `storageKey`, if there is one.
 */
export function requestCard(key, asked, answer, { heading = TITLES[formOf(asked)], outcome, change, isBegun, storageKey } = {}) {
  const failed = asked.failed_decision;
  isBegun ||= Boolean(failed) && approves(failed.answer);
  const hasArguments = asked.arguments !== null && asked.arguments !== undefined;
  const typed = (storageKey && recall(storageKey)) ?? {};
  const { view, read } = FORMS[formOf(asked)]({ asked, hasArguments, isBegun, typed });
  const store = ({ target }) =>
    storageKey && remember(storageKey, { ...recall(storageKey), [target.name]: target.type === "checkbox" ? target.checked : target.value });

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

  return keyed(key, html`<form class="request" @submit=${submit} @input=${store}>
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
  return html`<p class="warning">${summary} ${BINDING}</p>
    <div class="row"><button type="button" class="primary" @click=${() => answer(given)}>Continue the turn</button></div>`;
}

// Enter in a field would press the first button, and approve what the person may be about to decline.
const ignoreEnter = event => event.key === "Enter" && event.preventDefault();

const verdicts = html`<button class="primary" value="yes">Approve</button><button value="no">Decline</button>`;
const secondVerdicts = html`<button value="yes">Run it again</button><button value="no">Don't run it again</button>`;

/** By `formOf`. `read` takes the fields and the value of the button, and throws if a field has invalid JSON. */
const FORMS = {
  approval: ({ asked, hasArguments, isBegun, typed }) => ({
    view: html`
      ${hasArguments && asked.editable !== false ? html`<details ?open=${"edited" in typed}><summary>Edit the arguments</summary>
        <textarea name="edited" aria-label="Arguments" rows="4" .defaultValue=${typed.edited ?? asText(asked.arguments)}></textarea>
      </details>` : null}
      <div class="row">
        <input name="reason" aria-label="Reason" placeholder="Reason (optional)" value=${typed.reason ?? ""} @keydown=${ignoreEnter}>
        ${isBegun ? secondVerdicts : verdicts}
      </div>`,
    read: (fields, button) => decision(asked, fields, button === "yes"),
  }),
  question: ({ typed }) => ({
    view: html`<div class="row">
      <input name="reply" aria-label="Answer" placeholder="Your answer" value=${typed.reply ?? ""} required autocomplete="off">
      <label class="check"><input type="checkbox" name="json" ?checked=${typed.json}> JSON</label>
      <button class="primary">Answer</button>
    </div>`,
    read: fields => (fields.json.checked ? parse(fields.reply.value) : fields.reply.value),
  }),
  // Enter presses the first button, which needs a text. Approve is off while it would discard one.
  review: ({ typed }) => ({
    view: html`<div class="row">
      <input name="reply" aria-label="Feedback" placeholder="What should change?" value=${typed.reply ?? ""} required autocomplete="off"
        @input=${({ target }) => (target.form.elements.approve.disabled = target.value !== "")}>
      <button>Send feedback</button>
      <button class="primary" name="approve" .disabled=${Boolean(typed.reply)} formnovalidate>Approve</button>
    </div>`,
    read: fields => fields.reply.value,
  }),
  // It takes no reason: the job gets the value as it is, and an object that declines would be truthy.
  signal: ({ asked, typed }) => ({
    view: html`
      <details ?open=${!asked.group}><summary>Send another value</summary><div class="row">
        <input name="reply" aria-label="Value" placeholder="JSON" value=${typed.reply ?? ""} autocomplete="off" @keydown=${ignoreEnter}>
        <button value="json">Send value</button>
      </div></details>
      <div class="row">${verdicts}<small>The job gets <code>true</code> or <code>false</code>.</small></div>`,
    read: (fields, button) => (button === "json" ? parse(fields.reply.value) : button === "yes"),
  }),
};

const isEdited = (asked, text) => text !== undefined && text !== asText(asked.arguments);

function decision(asked, { reason, edited }, approved) {
  const extras = {};
  if (reason.value.trim()) extras.reason = reason.value.trim();
  if (approved && isEdited(asked, edited?.value)) extras.arguments = parse(edited.value);
  return Object.keys(extras).length ? { approved, ...extras } : approved;
}
