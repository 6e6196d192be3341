// The view of a conversation.

import { session } from "./api.js";
import { html } from "./lit-html.js";
import { requestCard } from "./requests.js";
import { asLine, code, keyed, redraw } from "./view.js";

export function chatView(chat, inbox) {
  const turns = chat.turns.filter(turn => turn.id !== chat.active?.replaces);
  const isEmpty = chat.isLoaded && !turns.length && !chat.active;
  const asked = turns.flatMap(turn => turn.response?.requests ?? []);
  return keyed(chat.url, html`
    <div class="log" role="log" aria-label="Conversation" aria-busy=${Boolean(chat.active)} tabindex="0">
      <div class="column">
        ${isEmpty ? html`<p class="empty">Send a message to <b>${chat.name}</b>.</p>` : null}
        ${turns.map(turn => keyed(`${chat.url}/${turn.id}`, finishedTurn(chat, turn, asked)))}
        ${chat.active ? activeTurn(chat, chat.active, asked) : openRequests(chat)}
        ${inbox.viewOf(chat.agent)}
      </div>
    </div>
    ${composer(chat)}`);
}

function finishedTurn(chat, turn, asked) {
  const { input, response } = turn;
  const steps = chat.stepsOf(turn);
  const isLast = turn === chat.turns.at(-1);
  // The response has the final text. The streamed text only stands in for a turn that ended without one.
  const parts = chat.partsOf(turn).filter(part => part.kind !== "text" || !response?.text);
  const unfinished = response?.requests.length ? "asked" : "cut off";
  const { input_tokens: tokensIn, output_tokens: tokensOut } = response?.usage ?? {};
  const again = response ? "Regenerate" : "Try again";
  return html`<article>
    ${inputView(input, asked)}
    ${parts.map(part => partView(part, unfinished))}
    ${response ? contents(response, "agent") : steps.failure("The turn has failed.")}
    <footer>
      ${response?.stopped ? html`<span>Stopped</span>` : null}
      ${response?.truncated ? html`<span>Shortened in the history</span>` : null}
      ${tokensIn || tokensOut ? html`<span class="tokens">${tokensIn} tokens in, ${tokensOut} out</span>` : null}
      ${steps?.button()}
      ${isLast && chat.repeatable ? html`<button class="quiet" @click=${() => chat.regenerate()}>${again}</button>` : null}
    </footer>
    ${steps?.warnings()}${steps?.timeline()}
  </article>`;
}

function activeTurn(chat, turn, asked) {
  const steps = chat.stepsOf(turn);
  return html`<article>
    ${inputView(turn.input, asked)}
    ${turn.parts.map(part => partView(part, "running"))}
    <footer><span class="working">${turn.state === "waiting" ? "Waiting" : "Working"}</span>${steps?.button()}</footer>
    ${steps?.warnings()}${steps?.timeline()}
  </article>`;
}

function inputView(input, asked) {
  if (!input.answers) return contents(input, "user");
  return Object.entries(input.answers).map(([id, answer]) => {
    const request = asked.findLast(one => one.id === id);
    const text = request?.kind === "approval" ? verdict(answer, input.decisions?.[id]) : asLine(answer);
    return html`<small class="answered">${request?.text || request?.tool}</small><p class="message user">${text}</p>`;
  });
}

/** An answer that this page has just sent still holds its reason and arguments itself. */
function verdict(answer, decision = answer) {
  const word = (answer.approved ?? answer) ? "Approved" : "Declined";
  const by = decision.user ? ` by ${decision.user}` : "";
  const edited = decision.arguments ? ` with ${asLine(decision.arguments)}` : "";
  return `${word}${by}${edited}${decision.reason ? `: ${decision.reason}` : ""}`;
}

function contents({ text, files = [], data = null }, role) {
  return html`
    ${files.length ? html`<div class="files ${role}">${files.map(fileView)}</div>` : null}
    ${text ? html`<p class="message ${role}">${text}</p>` : null}
    ${data === null ? null : html`<details class="tool" ?open=${!text}><summary><b>data</b></summary>${code(data)}</details>`}`;
}

function fileView({ media_type: type, content, url, name }) {
  const label = name || type;
  if (content === null || content === undefined) {
    return /^https?:\/\//.test(url)
      ? html`<a class="chip" href=${url} target="_blank" rel="noreferrer">${name || url}</a>`
      : html`<span class="chip">${label}</span>`;
  }
  return /^image\/(png|jpeg|gif|webp)$/.test(type)
    ? html`<img src="data:${type};base64,${content}" alt=${label}>`
    : html`<a class="chip" href="data:application/octet-stream;base64,${content}" download=${name || "file"}>${label}</a>`;
}

function partView(part, unfinished) {
  if (part.kind === "text") return part.text ? html`<p class="message agent">${part.text}</p>` : null;
  if (part.kind === "custom") return html`<small class="custom">${asLine(part.data)}</small>`;
  const ended = part.is_error ? "failed" : "done";
  const status = part.hasEnded ? ended : unfinished;
  const hint = part.is_error && session.site.dev ? "; the turn's steps have its error" : "";
  return html`<details class="tool ${status}">
    <summary><b>${part.name}</b><span class="preview">${asLine(part.arguments ?? "")}</span><span>${status}</span></summary>
    ${part.arguments ? code(part.arguments) : null}${part.hasEnded ? code(hint ? part.result + hint : part.result) : null}
  </details>`;
}

function openRequests(chat) {
  const own = chat.requests.filter(asked => !asked.approvers && !(asked.id in chat.answers));
  const guarded = session.site.dev ? [] : chat.requests.filter(asked => asked.approvers); // in dev, the inbox has them
  return html`
    ${own.map(asked => requestCard(`${chat.url} ${asked.id}`, asked, answer => chat.answer(asked.id, answer)))}
    ${guarded.map(asked => html`<div class="request"><p>${asked.text || asked.tool}</p></div>`)}`;
}

function status(chat) {
  if (chat.note || chat.loadError) return chat.note || chat.loadError;
  if (chat.isSending) return "Sending…";
  if (chat.active || !chat.requests.length) return "";
  const isOwn = chat.requests.some(asked => !asked.approvers);
  return isOwn ? "Waiting for your answer." : `Waiting for one of the ${chat.requests[0].approvers}.`;
}

async function attach(chat, files) {
  for (const file of files) {
    const reader = new FileReader();
    reader.readAsDataURL(file);
    await new Promise(resolve => (reader.onloadend = resolve));
    if (reader.error) {
      chat.note = `${file.name} can't be read.`;
      continue;
    }
    const content = reader.result.split(";base64,")[1] ?? "";
    chat.draft.files.push({ media_type: file.type || "application/octet-stream", content, name: file.name });
  }
  redraw();
}

function composer(chat) {
  const canStop = Boolean(chat.active || chat.requests.length);
  const send = event => {
    event.preventDefault();
    chat.send();
    document.querySelector(".log").scrollTo(0, Number.MAX_SAFE_INTEGER);
  };
  const typed = event => {
    chat.draft.text = event.target.value;
    redraw();
  };
  const pressed = event => {
    if (event.key === "Enter" && !event.shiftKey && !event.isComposing) send(event);
    if (event.key === "Escape" && chat.active) chat.stop();
  };
  const received = event => {
    const { files } = event.clipboardData ?? event.dataTransfer;
    if (!files.length) return;
    event.preventDefault();
    attach(chat, [...files]);
  };
  const chosen = ({ target }) => {
    attach(chat, [...target.files]);
    target.value = "";
  };
  const remove = file => {
    chat.draft.files = chat.draft.files.filter(other => other !== file);
    redraw();
  };
  return html`<form class="composer column" @submit=${send} @drop=${received} @dragover=${event => event.preventDefault()}>
    <div class="row">
      <output>${status(chat)}</output>
      ${chat.needsForce
        ? html`<button type="button" class="quiet" @click=${() => chat.regenerate({ force: true })}>Regenerate anyway</button>`
        : null}
    </div>
    <div class="box">
      <div class="files">
        ${chat.draft.files.map(file => html`<button type="button" class="chip" aria-label="Remove ${file.name}"
          @click=${() => remove(file)}>${file.name} ×</button>`)}
      </div>
      <textarea aria-label="Message" placeholder="Message ${chat.name}" rows="1" .value=${chat.draft.text}
        @input=${typed} @keydown=${pressed} @paste=${received}></textarea>
      <div class="row">
        <label class="attach">Attach files<input type="file" multiple @change=${chosen}></label>
        <button type="button" ?hidden=${!canStop} @click=${() => chat.stop()}>${chat.active ? "Stop" : "Dismiss"}</button>
        <button class="primary" ?disabled=${!chat.canSend}>Send</button>
      </div>
    </div>
  </form>`;
}
