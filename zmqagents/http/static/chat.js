// The view of a conversation.

import { session } from "./api.js";
import { composer } from "./composer.js";
import { html } from "./lit-html.js";
import { markdown } from "./markdown.js";
import { requestCard } from "./requests.js";
import { asLine, asText, code, copyButton, iconButton, keyed, memo, preview } from "./view.js";

export function chatView(chat, inbox) {
  const turns = chat.shownTurns;
  const isEmpty = chat.isLoaded && !turns.length && !chat.active;
  const asked = chat.turns.flatMap(turn => turn.response?.requests ?? []);
  return keyed(chat.url, html`
    <div class="log" role="log" aria-label="Conversation" aria-busy=${Boolean(chat.active)} tabindex="0">
      <div class="column">
        ${isEmpty ? html`<p class="empty">Send ${chat.form ? "an input" : "a message"} to <b>${chat.name}</b>.</p>` : null}
        ${chat.hasEarlierTurns ? html`<button class="quiet" @click=${() => chat.showEarlier()}>Show earlier turns</button>` : null}
        ${[...turns, ...(chat.active ? [chat.active] : [])].map(turn => turnView(chat, turn, asked))}
        ${chat.active ? null : openRequests(chat)}
        ${inbox.viewOf(request => request.agent === chat.agent)}
      </div>
    </div>
    ${composer(chat)}`);
}

/** The same for the active turn and a finished one, so that what the reader has opened or selected stays. */
function turnView(chat, turn, asked) {
  const { input, response } = turn;
  const key = `${chat.url}/${turn.id}`;
  const steps = chat.stepsOf(turn);
  const isActive = turn === chat.active;
  const ended = response?.requests.length ? "asked" : "cut off";
  const parts = chat.transcriptOf(turn).shown(response?.text);
  const actions = html`<div class="actions">
    ${copyButton(input.text || asText(input.data ?? ""))}
    ${turn === chat.repeatable ? iconButton("edit", "Edit", () => chat.edit()) : null}
  </div>`;
  return keyed(key, html`<article>
    ${input.answers ? answersView(input, asked) : html`<div class="sent">${actions}<div>${inputView(input, key)}</div></div>`}
    ${parts.map((part, index) => html`
      ${isNewSpeaker(parts, index) ? html`<small class="speaker">${speakerOf(part, chat.name)}</small>` : null}
      ${partView(part, `${key} ${index}`, isActive ? "running" : ended)}`)}
    ${response ? outputView(response, key) : null}
    ${response || isActive ? null : steps.failure("The turn has failed.")}
    <footer>${isActive ? progress(turn, steps) : outcome(chat, turn, steps)}</footer>
    ${steps?.warnings()}${steps?.timeline()}
  </article>`);
}

const progress = ({ transcript }, steps) =>
  html`<span class="working">${transcript.state === "waiting" ? "Waiting" : "Working"}</span>${steps?.button()}`;

function outcome(chat, turn, steps) {
  const { response } = turn;
  const { input_tokens: tokensIn, output_tokens: tokensOut } = response?.usage ?? {};
  const isRepeatable = turn === chat.turns.at(-1) && chat.repeatable;
  return html`
    ${response?.stopped ? html`<span>Stopped</span>` : null}
    ${response?.truncated ? html`<span>Shortened in the history</span>` : null}
    ${tokensIn || tokensOut ? html`<span class="tokens">${tokensIn} tokens in, ${tokensOut} out</span>` : null}
    ${steps?.button()}
    ${isRepeatable ? html`<button class="quiet" @click=${() => chat.regenerate()}>${response ? "Regenerate" : "Try again"}</button>` : null}`;
}

const isNewSpeaker = (parts, index) => parts[index].kind !== "gap" && parts[index].source !== parts[index - 1]?.source;

/** The hosted agent has no source of its own, or only a number if it talks in several steps at once. */
const speakerOf = ({ source }, name) => (!source || source.startsWith("#") ? `${name} ${source}`.trim() : source);

function answersView(input, asked) {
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

function inputView({ text, files = [], data = null }, key) {
  return html`
    ${filesView(files)}
    ${text ? html`<p class="message user">${text}</p>` : null}
    ${data === null ? null : memo(`${key} data`, [data], () => html`<div class="message user">${code(data)}</div>`)}`;
}

function outputView({ text, files, data }, key) {
  const output = () => html`<details class="tool" ?open=${!text}>
    <summary><b>output</b>${preview(data)}</summary><div class="copyable">${code(data)}${copyButton(asText(data))}</div>
  </details>`;
  return html`${filesView(files)}${data === null ? null : memo(`${key} output`, [data], output)}`;
}

const filesView = files => (files.length ? html`<div class="files">${files.map(fileView)}</div>` : null);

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

function partView(part, key, unfinished) {
  if (part.kind === "gap") return html`<small>Some of this turn is no longer available.</small>`;
  if (part.kind === "custom") return memo(`${key} custom`, [part], () => html`<small class="custom">${asLine(part.data)}</small>`);
  if (part.kind === "tool") return memo(`${key} tool`, [part, unfinished], () => toolView(part, unfinished));
  return memo(`${key} text`, [part.text], () =>
    html`<div class="said"><div class="message agent">${markdown(part.text)}</div>${copyButton(part.text)}</div>`);
}

function toolView(part, unfinished) {
  const ended = part.is_error ? "failed" : "done";
  const status = part.hasEnded ? ended : unfinished;
  const hint = part.is_error && session.site.dev ? "; the turn's steps have its error" : "";
  return html`<details class="tool ${status}">
    <summary><b>${part.name}</b>${preview(part.arguments ?? "")}<span>${status}</span></summary>
    ${part.arguments ? code(part.arguments) : null}${part.hasEnded ? code(hint ? part.result + hint : part.result) : null}
  </details>`;
}

function openRequests(chat) {
  const own = chat.requests.filter(asked => !asked.approvers && !(asked.id in chat.answers));
  const guarded = session.site.dev ? [] : chat.requests.filter(asked => asked.approvers); // in dev, the inbox has them
  return html`
    ${own.map(asked => requestCard(`${chat.url} ${asked.id}`, asked, answer => chat.answer(asked.id, answer)))}
    ${guarded.map(asked => html`<div class="request"><p>${asked.text || asked.tool}</p>
      ${asked.arguments === null || asked.arguments === undefined ? null : code(asked.arguments)}</div>`)}`;
}
