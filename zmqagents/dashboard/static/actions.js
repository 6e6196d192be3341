// Buttons that change the store. Each opens a dialog, which names its target and holds still while the lists refresh.

import { html, render } from "./vendor/lit-html.js";
import { count, isTurn } from "./format.js";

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

export function requestText(request) {
  if (!request.text && !request.tool && request.arguments === null) return html`<span class="calm">No details, or hidden without <code>--show-payloads</code>.</span>`;
  return html`${request.text ? html`<p class="asked">${request.text}</p>` : ""}${request.tool ? html`<p><code>${request.tool}</code></p>` : ""}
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

  change(change, { agent, id, kind, submitted }, store) {
    const { title } = CHANGES[change];
    const text = change === "cancel" && kind === "reminder" ? CANCEL_REMINDER : CHANGES[change].text;
    const children = change === "cancel" && kind === "job" ? html`<label class="check"><input type="checkbox" name="children"> Also the jobs that it has submitted</label>` : "";
    const repeats = change === "retry" && kind === "job" ? this.repeats(agent, id) : "";
    this.ask(`${title} ${kind}`, html`<p><code>${agent} ${id}</code></p><p>${text}</p>${repeats}${children}`, (form) => (
      { action: "change", change, store, agent, id, kind, submitted, children: form.has("children"), force: form.has("force") }
    ));
  }

  decide(changed, { agent, id, submitted, difference }, store) {
    const { title, text } = DECISIONS[changed];
    const fields = html`<p><code>${agent} ${id}</code></p><p class="warning">${difference}</p><p>${text}</p>
      <p>This covers every difference in the job's next replay, including any after this one.</p>`;
    this.ask(title, fields, () => ({ action: "change", change: "resume", store, agent, id, submitted, changed, difference }));
  }

  // What a retry would run again. A list doesn't know that, so the element is filled once the job is read.
  repeats(agent, id) {
    const element = Object.assign(document.createElement("p"), { className: "warning", textContent: "Looking for finished steps that would run again…" });
    this.page.server.get(`inspect?${new URLSearchParams({ agent, job: id })}`).then((response) => response.json()).then(({ job }) => {
      if (job.retry_risk) {
        element.textContent = `${job.retry_risk[0].toUpperCase()}${job.retry_risk.slice(1)}.`;
        const label = Object.assign(document.createElement("label"), { className: "check" });
        render(html`<input type="checkbox" name="force" required> Retry it all the same`, label);
        return element.after(label);
      }
      if (!job.retry_repeats) return element.remove();
      const { names, count: total } = job.retry_repeats;
      const others = total > names.length ? ` and ${count(total - names.length)} more` : "";
      element.textContent = `This repeats what has finished: ${names.join(", ")}${others}.${job.state === "failed" ? " Resume continues without that." : ""}`;
    }).catch(() => (element.textContent = "The job can't be read, so it is unknown which finished steps would run again."));
    return element;
  }

  // The dialog opens only once the server has said what would run again.
  async redo({ agent, id, submitted }, step, store) {
    const action = { action: "redo", store, agent, id, submitted, step };
    const { ok, text } = await this.send({ ...action, is_preview: true });
    if (!ok) return this.notify(text);
    const { repeats, risks } = JSON.parse(text);
    const others = repeats.count - repeats.names.length;
    const fields = html`<p><code>${agent} ${id}</code></p><p>The job keeps its earlier steps and waits, and repeats:</p>
      <ul class="repeats">${repeats.names.map((name) => html`<li>${name}</li>`)}${others ? html`<li>${count(others)} more</li>` : ""}</ul>
      <p>It loses the signals that no earlier wait has received. Its idempotency keys stay the same, but its calls to agents are made anew.</p>
      ${risks.map((risk) => html`<p class="warning">${risk[0].toUpperCase()}${risk.slice(1)}.</p>`)}
      ${risks.length ? html`<label class="check"><input type="checkbox" name="force" required> Redo it all the same</label>` : ""}`;
    this.ask("Redo job", fields, (form) => ({ ...action, force: form.has("force") }));
  }

  signal({ agent, id, submitted, awaited_signals: awaited }, store) {
    const signalId = randomId(); // sending again after a lost response is harmless
    const fields = html`<p><code>${agent} ${id}</code></p>${textField("Name", "name", awaited?.[0] ?? "", true)}
      ${jsonField("Value, as JSON")}${textField("Message class, if the job expects one", "type", "", false)}`;
    this.ask("Send signal", fields, (form) => (
      { action: "signal", store, agent, id, submitted, signal_id: signalId, name: form.get("name"), value: form.get("value"), message_type: form.get("type").trim() }
    ));
  }

  // Opens the dialog for a request. `decision` is true, false, or null for an answer that the operator types.
  answer(title, decision, request, store) {
    const takesReason = decision === false && request.kind === "approval";
    const fields = html`<p><code>${request.agent}</code>${request.user ? `, for ${request.user}` : ""}</p>${requestText(request)}
      ${decision === null ? jsonField("Answer, as JSON") : ""}${takesReason ? textField("Reason", "reason", "", false) : ""}
      ${textField(`Your name, as a member of ${request.approvers}`, "user", this.approver, true)}`;
    this.ask(`${title} request`, fields, (form) => {
      this.approver = form.get("user").trim();
      const reason = form.get("reason")?.trim();
      const value = form.get("value") ?? JSON.stringify(reason ? { approved: false, reason } : decision);
      return { action: "answer", store, agent: request.agent, id: request.id, user: this.approver, value };
    });
  }

  ask(title, fields, actionOf) {
    const dialog = document.body.appendChild(document.createElement("dialog"));
    dialog.ariaLabel = title;
    dialog.addEventListener("close", () => dialog.remove());
    const submit = async (event) => {
      event.preventDefault();
      const action = actionOf(new FormData(event.target));
      draw("", true);
      const { ok, text } = await this.send(action);
      this.page.refresh();
      if (!ok && dialog.open) return draw(text, false);
      dialog.close();
      this.notify(ok ? `${text[0].toUpperCase()}${text.slice(1)}. Workers pick it up within seconds.` : text);
    };
    const draw = (error, isBusy) => render(html`<form @submit=${submit}><h2>${title}</h2>${fields}
      ${error ? html`<p class="problem" role="alert">${error}</p>` : ""}
      <footer><button type="button" @click=${() => dialog.close()}>Close</button><button class="primary" ?disabled=${isBusy}>${title}</button></footer></form>`, dialog);
    draw("", false);
    dialog.showModal();
  }

  async send(action) {
    try {
      const response = await this.page.server.post("actions", action);
      return { ok: response.ok, text: await response.text() };
    } catch {
      return { ok: false, text: "The dashboard did not respond, so the action may or may not have happened." };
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
