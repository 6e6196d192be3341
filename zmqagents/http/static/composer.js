// The form below a conversation: a message with files and data, or the input of an agent that takes only data.

import { parse } from "./api.js";
import { html } from "./lit-html.js";
import { keyOf, memo, redraw, reject, submitOnEnter } from "./view.js";

export function composer(chat) {
  const { draft, form } = chat;
  const canStop = Boolean(chat.active || chat.requests.length);
  const pressed = event => {
    submitOnEnter(event);
    if (keyOf(event) !== "Escape") return;
    if (chat.active) chat.stop();
    else if (draft.replaces) chat.cancelEdit();
  };
  const received = event => {
    const { files } = event.clipboardData ?? event.dataTransfer;
    if (!files.length) return;
    event.preventDefault();
    if (!form) attach(chat, [...files]);
  };
  const chosen = ({ target }) => {
    attach(chat, [...target.files]);
    target.value = "";
  };
  return html`<form class="composer column" @submit=${event => send(chat, event)} @keydown=${pressed}
    @paste=${received} @drop=${received} @dragover=${event => event.preventDefault()}>
    ${chat.asksToKeep ? keepOrDiscard(chat) : null}
    ${losses(draft)}
    <div class="row">
      <output>${status(chat)}</output>
      ${chat.refused ? html`<button type="button" class="quiet" @click=${() => force(chat)}>
        ${draft.replaces ? "Send anyway" : chat.failed ? "Start over anyway" : "Regenerate anyway"}</button>` : null}
      ${draft.replaces ? html`<button type="button" class="quiet" @click=${() => chat.cancelEdit()}>Cancel</button>` : null}
    </div>
    <div class="box">
      ${form ? null : messageFields(chat)}
      ${draft.hasJson ? jsonField(draft) : form && dataFields(draft, form)}
      <div class="row">
        ${form ? null : html`<label class="option">Attach files<input type="file" multiple @change=${chosen}></label>`}
        <button type="button" class="option" aria-pressed=${draft.hasJson}
          @click=${() => draft.change({ hasJson: !draft.hasJson })}>${form ? "As JSON" : "Add data"}</button>
        <button type="button" data-once ?hidden=${!canStop} @click=${() => chat.stop()}>${chat.active ? "Stop" : "Dismiss"}</button>
        <button class="primary" data-once ?disabled=${!chat.canSend || draft.isRestoring}>Send</button>
      </div>
    </div>
  </form>`;
}

function keepOrDiscard(chat) {
  const choose = keep => event => submit(chat, event.target.form, { keep });
  const { can_keep: canKeep } = chat.failed;
  return html`<div class="request" role="alert">
    <p>Tools have run in the failed turn. ${canKeep
      ? "Keep it, and the agent remembers them. Discard it, and the agent may run them again."
      : "Unless you retry it, this agent forgets them, and may run them again."}</p>
    <div class="row">
      ${canKeep ? html`<button type="button" class="primary" @click=${choose(true)}>Keep and send</button>` : null}
      <button type="button" @click=${choose(false)}>Discard and send</button>
    </div>
  </div>`;
}

/** What a reload has taken from the draft. */
export function losses(draft) {
  const lost = [...(draft.isTextLost ? ["what you had typed"] : []), ...draft.lostFiles];
  if (!lost.length) return null;
  return html`<div class="warning losses" role="alert">
    <p>The browser could not keep ${new Intl.ListFormat("en").format(lost)} in this draft.</p>
    <button type="button" class="quiet" @click=${() => draft.change({ lostFiles: [], isTextLost: false })}>OK</button>
  </div>`;
}

function messageFields({ draft, name }) {
  const remove = file => draft.change({ files: draft.files.filter(other => other !== file) });
  return html`
    <div class="files">
      ${draft.files.map(file => html`<button type="button" class="chip" aria-label="Remove ${file.name}"
        @click=${() => remove(file)}>${file.name ?? file.media_type} ×</button>`)}
    </div>
    <textarea class="text" aria-label="Message" placeholder="Message ${name}" rows="1" .value=${draft.text}
      @input=${event => draft.change({ text: event.target.value })}></textarea>`;
}

function jsonField(draft) {
  return html`<textarea class="json" name="json" aria-label="Data as JSON" placeholder='{"key": "value"}' rows="2"
    spellcheck="false" .value=${draft.json} @input=${event => draft.change({ json: event.target.value })}></textarea>`;
}

/** Drawn only once, since setting the value of a number that is half typed would erase it. */
export function dataFields(draft, form) {
  const typed = ({ target }) => draft.change({ fields: { ...draft.fields, [target.name]: target.value } });
  const key = `${draft.version} ${form.version}`;
  return memo(key, [], () => html`<div class="fields" @input=${typed}>${form.view(draft.fields)}</div>`);
}

function send(chat, event) {
  event.preventDefault();
  submit(chat, event.target, {});
}

/** The message may have been edited further since it was refused. */
function force(chat) {
  if (chat.draft.replaces) submit(chat, document.querySelector(".composer"), { force: true });
  else chat.regenerateAnyway();
}

function submit(chat, element, options) {
  if (chat.draft.isRestoring) return; // Enter submits the form even if its button is disabled
  let data;
  try {
    data = dataOf(chat, element);
  } catch {
    return; // the field shows why
  }
  chat.send(data, options);
  document.querySelector(".log").scrollTo(0, Number.MAX_SAFE_INTEGER);
}

function dataOf({ draft, form }, element) {
  if (!draft.hasJson) return form?.read(element);
  try {
    return draft.json.trim() ? parse(draft.json) : undefined;
  } catch (error) {
    reject(element.elements.json, error.message);
    throw error;
  }
}

function status(chat) {
  if (chat.note || chat.loadError) return chat.note || chat.loadError;
  if (chat.isSending) return "Sending…";
  if (chat.isDismissing) return "Dismissing…";
  if (chat.draft.replaces) return "Editing a message. Sending it replaces the faded part.";
  if (chat.active || !chat.requests.length || chat.isAnswerBinding) return "";
  if (chat.requests.some(asked => chat.answers.has(asked.id))) return "Answer the others to continue.";
  const isOwn = chat.requests.some(asked => !asked.approvers);
  return isOwn ? "Waiting for your answer." : `Waiting for one of the ${chat.requests[0].approvers}.`;
}

async function attach(chat, files) {
  const { draft } = chat;
  for (const file of files) {
    const reader = new FileReader();
    reader.readAsDataURL(file);
    await new Promise(resolve => (reader.onloadend = resolve));
    if (reader.error) {
      chat.note = `${file.name} can't be read.`;
      continue;
    }
    const content = reader.result.split(";base64,")[1] ?? "";
    // On Windows, a browser may give a CSV the media type of Excel, which a model's client doesn't take for text.
    const type = /\.csv$/i.test(file.name) ? "text/csv" : file.type || "application/octet-stream";
    const lostFiles = draft.lostFiles.filter(name => name !== file.name);
    draft.change({ files: [...draft.files, { media_type: type, content, name: file.name }], lostFiles });
  }
  redraw();
}
