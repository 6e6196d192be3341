// Buttons that change the store. Each opens a dialog, which names its target and holds still while the lists refresh.

import { html } from "./vendor/lit-html.js";
import { ActionDialog } from "./dialog.js";
import { count, isTurn } from "./format.js";
import { problem } from "./widgets.js";

const CHANGES = {
  resume: { title: "Resume", states: ["failed"], text: "Runs the failed step again. Finished steps, signals and waits stay." },
  retry: { title: "Retry", states: ["failed", "cancelled"], text: "Queues it again. A job loses its signals, and repeats all from its first wait on." },
  cancel: { title: "Cancel", states: ["queued", "running", "waiting"], text: "Stops the job. It may still run steps to clean up." },
  delete: { title: "Delete", states: ["failed"], text: "Removes the dead letter for good." },
};
const DECISIONS = {
  keep: { title: "Keep stored results", text: "Continues with the stored results, although their arguments differ. A renamed step takes the stored result, and stored steps that the code no longer reaches are skipped." },
  run: { title: "Run changed steps", text: "Runs new steps, and runs again those whose arguments differ. An effect, such as a payment, may happen twice." },
};
const CANCEL_REMINDER = "Deletes the reminder. A worker whose setup still declares it sets it again at its next start.";
const FINISHED = ["succeeded", "failed", "cancelled"];
const NOTICE_MS = 10_000;

const field = (label, control) => html`<label>${label} ${control}</label>`;
const textField = (label, name, value, isRequired) => field(label, html`<input name=${name} value=${value} ?required=${isRequired} autocomplete="off" spellcheck="false">`);
const jsonField = (label) => field(label, html`<textarea name="value" rows="3" required spellcheck="false" placeholder='true, "text" or {"key": 1}'></textarea>`);
const randomId = () => crypto.getRandomValues(new BigUint64Array(1))[0].toString(16);
// The name of a store or a file keeps its case.
const sentence = (text) => `${text.trimEnd().replace(/^[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase()).replace(/\.$/, "")}.`;
const nameOf = ({ agent, id }) => html`<p><code>${agent} ${id}</code></p>`;
// The server refuses an action on another version than the one that was shown; see shown.py.
const targetOf = ({ agent, id, submitted, changed }, store) => ({ store, agent, id, shown: { submitted, changed } });

function riskFields(risks, verb) {
  if (!risks.length) return "";
  return html`${risks.map((risk) => html`<p class="warning">${sentence(risk)}</p>`)}
    <label class="check"><input type="checkbox" name="force" required> ${verb} it all the same</label>`;
}

function retryFields({ repeats, risks }, job) {
  if (risks.length || !repeats.count) return riskFields(risks, "Retry");
  const others = repeats.count - repeats.names.length;
  const names = `${repeats.names.join(", ")}${others ? ` and ${count(others)} more` : ""}`;
  return html`<p class="warning">This repeats what has finished: ${names}.${job.state === "failed" ? " Resume continues without that." : ""}</p>`;
}

function redoFields({ repeats, risks }) {
  const others = repeats.count - repeats.names.length;
  return html`<p>The job keeps its earlier steps and waits, and repeats:</p>
    <ul class="repeats">${repeats.names.map((name) => html`<li>${name}</li>`)}${others ? html`<li>${count(others)} more</li>` : ""}</ul>
    <p>It loses the signals that no earlier wait has received. Its idempotency keys stay the same, but its calls to agents are made anew.</p>
    ${riskFields(risks, "Redo")}`;
}

export function requestText(request) {
  if (!request.text && !request.tool && request.arguments === null) return html`<span class="calm">No details, or hidden without <code>--show-payloads</code>.</span>`;
  const isHidden = request.kind === "signal" && request.arguments === null && !request.has_explicit_arguments;
  return html`${request.text ? html`<p class="asked">${request.text}</p>` : ""}${request.tool ? html`<p><code>${request.tool}</code></p>` : ""}
    ${isHidden ? html`<p class="calm">The job's message is hidden without <code>--show-payloads</code>.</p>` : ""}
    ${request.arguments === null ? "" : html`<pre>${request.arguments}</pre>`}${request.note ? html`<p class="warm">${request.note}</p>` : ""}`;
}

export class Actions {
  constructor(page) {
    Object.assign(this, { page, notice: "", approver: "" });
  }

  get isAllowed() {
    return this.page.cluster.allowsActions;
  }

  // The buttons of a job, a reminder or a dead letter.
  messageButtons(message, store) {
    if (!this.isAllowed || message.cleaning_up) return "";
    // The user has stopped this turn, and the conversation may have kept it. It continues with a new one.
    if (message.state === "cancelled" && isTurn(message)) return "";
    const isJob = message.kind === "job";
    const isOffered = { resume: isJob, retry: isJob || message.dead, cancel: message.kind !== "event", delete: message.dead };
    const changes = Object.keys(CHANGES).filter((name) => isOffered[name] && CHANGES[name].states.includes(message.state));
    const isUnfinished = isJob && CHANGES.cancel.states.includes(message.state);
    return html`${isUnfinished ? html`<button @click=${() => this.signal(message, store)}>Signal</button>` : ""}
      ${changes.map((name) => html`<button @click=${() => this.change(name, message, store)}>${CHANGES[name].title}</button>`)}`;
  }

  // The buttons of a job whose replay differs. Only its own view has them, since that shows the difference in full.
  decisionButtons(job, store) {
    if (!this.isAllowed) return "";
    return Object.entries(DECISIONS).map(([changed, { title }]) => html`<button @click=${() => this.decide(changed, job, store)}>${title}</button>`);
  }

  redoButton(job, step, store) {
    if (!this.isAllowed || job.cleaning_up || !FINISHED.includes(job.state)) return "";
    return html`<button aria-label=${`Redo from ${step.name}`} @click=${() => this.redo(job, step.name, store)}>Redo from here</button>`;
  }

  requestButtons(request, store) {
    if (!request.approvers) return html`<span class="calm">Its owner answers in the conversation.</span>`;
    if (!this.isAllowed) return "";
    const button = (title, decision) => html`<button @click=${() => this.answer(title, decision, request, store)}>${title}</button>`;
    return html`${request.kind === "question" ? "" : [button("Approve", true), button("Reject", false)]}
      ${request.kind === "approval" ? "" : button("Answer", null)}`;
  }

  change(change, message, store) {
    const { kind } = message;
    const text = change === "cancel" && kind === "reminder" ? CANCEL_REMINDER : CHANGES[change].text;
    const children = change === "cancel" && kind === "job" ? html`<label class="check"><input type="checkbox" name="children"> Also the jobs that it has submitted</label>` : "";
    const target = targetOf(message, store);
    this.ask({
      title: `${CHANGES[change].title} ${kind}`,
      fields: html`${nameOf(message)}<p>${text}</p>${children}`,
      preview: change === "retry" && kind === "job" ? { target, fieldsOf: (found) => retryFields(found, message) } : null,
      actionOf: (form) => ({ action: "change", ...target, change, kind, children: form.has("children"), force: form.has("force") }),
    });
  }

  decide(changed, job, store) {
    const { title, text } = DECISIONS[changed];
    const fields = html`${nameOf(job)}<p class="warning">${job.difference}</p><p>${text}</p>
      <p>This covers every difference in the job's next replay, including any after this one.</p>`;
    this.ask({ title, fields, actionOf: () => ({ action: "change", ...targetOf(job, store), change: "resume", changed }) });
  }

  redo(job, step, store) {
    const target = { ...targetOf(job, store), step };
    this.ask({
      title: "Redo job",
      fields: nameOf(job),
      preview: { target, fieldsOf: redoFields },
      actionOf: (form) => ({ action: "redo", ...target, force: form.has("force") }),
    });
  }

  signal(job, store) {
    const signalId = randomId(); // sending again after a lost response is harmless
    const fields = html`${nameOf(job)}${textField("Name", "name", job.awaited_signals?.[0] ?? "", true)}
      ${jsonField("Value, as JSON")}${textField("Message class, if the job expects one", "type", "", false)}`;
    const actionOf = (form) => (
      { action: "signal", ...targetOf(job, store), signal_id: signalId, name: form.get("name"), value: form.get("value"), message_type: form.get("type").trim() }
    );
    this.ask({ title: "Send signal", fields, actionOf });
  }

  // Opens the dialog for a request. `decision` is true, false, or null for an answer that the operator types.
  answer(title, decision, request, store) {
    const { agent, id, decided } = request;
    const takesReason = decision === false && request.kind === "approval";
    const fields = html`<p><code>${agent}</code>${request.user ? `, for ${request.user}` : ""}</p>${requestText(request)}
      ${decision === null ? jsonField("Answer, as JSON") : ""}${takesReason ? textField("Reason", "reason", "", false) : ""}
      ${textField(`Your name, as a member of ${request.approvers}`, "user", this.approver, true)}`;
    const actionOf = (form) => {
      this.approver = form.get("user").trim();
      const reason = form.get("reason")?.trim();
      const value = form.get("value") ?? JSON.stringify(reason ? { approved: false, reason } : decision);
      return { action: "answer", store, agent, id, shown: { decided }, user: this.approver, value };
    };
    this.ask({ title: `${title} request`, fields, actionOf });
  }

  // Opens an action's dialog. One with a `preview` can be confirmed only once it shows what would run again.
  async ask({ title, fields, preview = null, actionOf }) {
    if (document.querySelector("dialog[open]")) return;
    const dialog = new ActionDialog(title, async (form) => {
      const { ok, text } = await this.send(actionOf(form));
      this.page.refresh();
      if (!ok && dialog.isOpen) return dialog.refuse(sentence(text));
      dialog.close();
      this.notify(sentence(text));
    });
    if (!preview) return dialog.show(fields, { isComplete: true });
    dialog.show(html`${fields}<p class="calm">Looking for what would run again…</p>`, { isComplete: false });
    const { ok, text } = await this.send({ action: "preview", ...preview.target }, "The dashboard did not respond, so it is unknown what would run again");
    dialog.show(html`${fields}${ok ? preview.fieldsOf(JSON.parse(text)) : problem(sentence(text))}`, { isComplete: ok });
  }

  async send(action, ifUnanswered = "The dashboard did not respond, so the action may or may not have happened") {
    try {
      const response = await this.page.server.post("actions", action);
      return { ok: response.ok, text: await response.text() };
    } catch {
      return { ok: false, text: ifUnanswered };
    }
  }

  notify(notice) {
    this.notice = notice;
    this.page.redraw();
    clearTimeout(this.timer);
    if (notice) this.timer = setTimeout(() => this.notify(""), NOTICE_MS);
  }

  body() {
    return html`<div class="notice" aria-live="polite">${this.notice ? html`<p>${this.notice}</p>` : ""}</div>`;
  }
}
