// The view of a conversation.

import { session } from "./api.js";
import { composer } from "./composer.js";
import { partsOf } from "./conversation.js";
import { html } from "./lit-html.js";
import { markdown } from "./markdown.js";
import { deadline, isReview, requestCard } from "./requests.js";
import { asLine, asText, code, copyButton, iconButton, keyed, keyedList, memo, preview, sentence } from "./view.js";

const THOUGHT_CHARS = 200; // of the end of a model's reasoning, in which its latest sentence is sought

export function chatView(chat, inbox) {
  const turns = chat.shownTurns;
  const isEmpty = chat.isLoaded && !turns.length && !chat.active && !chat.hasEarlierTurns;
  const asked = chat.turns.flatMap(turn => turn.response?.requests ?? []);
  return keyed(chat.url, html`
    <div class="log" role="log" aria-label="Conversation" aria-busy=${Boolean(chat.active)} tabindex="0">
      <div class="column">
        ${isEmpty ? html`<p class="empty">Send ${chat.form ? "an input" : "a message"} to <b>${chat.name}</b>.</p>` : null}
        ${chat.hasEarlierTurns ? html`<button class="quiet" @click=${() => chat.showEarlier()}>Show earlier turns</button>` : null}
        ${keyedList(`${chat.url} turns`, [...turns, ...(chat.active ? [chat.active] : [])].map(turn => turnView(chat, turn, asked)))}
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
  return keyed(key, html`<article class=${chat.editedTurns.includes(turn) ? "edited" : ""}>
    ${input.answers ? answersView(input, asked) : input.notice ? noticeView(input, key) : sentView(chat, turn, key)}
    ${partsView(chat, turn, key)}
    ${response?.citations ? sourcesView(response.citations) : null}
    ${typeof response?.refusal === "string" ? refusalView(response.refusal) : null}
    ${response?.cut_off ? html`<p class="warning cut-off">This answer was cut off at the model's token limit.</p>` : null}
    ${dataView("shared state", chat.sharedStateOf(turn), key)}
    ${response ? [filesView(response.files), dataView("output", response.data, key, !response.text)] : null}
    ${response || isActive ? null : failureView(chat, turn, steps)}
    <footer>${isActive ? progress(turn, steps) : outcome(chat, turn, steps)}</footer>
    ${steps?.warnings()}${steps?.timeline()}
  </article>`);
}

function sentView(chat, turn, key) {
  const { input } = turn;
  return html`<div class="sent">
    <div class="actions">
      ${copyButton(input.text || asText(input.data ?? ""))}
      ${chat.canRepeat(turn) ? iconButton("edit", "Edit", () => chat.edit(turn)) : null}
    </div>
    <div>${inputView(input, key)}</div>
  </div>`;
}

/** The application has sent it, not the user. */
const noticeView = ({ text, files = [], data = null }, key) => html`<div class="notice" role="note">
  ${text ? html`<p><b>Notice</b> ${text}</p>` : null}${filesView(files)}${dataView("data", data, key)}
</div>`;

const sourcesView = citations => html`<div class="sources">
  <small>Sources</small><ol aria-label="Sources">${citations.map(sourceView)}</ol>
</div>`;

/** Anybody may have written the title, so the link's real host is shown beside it. */
function sourceView({ title, url }) {
  const host = /^https?:\/\//i.test(url) && URL.canParse(url) && new URL(url).host;
  const label = title || url;
  return host
    ? html`<li><a href=${url} title=${label} target="_blank" rel="noreferrer">${label}</a><small>${host}</small></li>`
    : html`<li><span title=${label}>${label}</span></li>`;
}

/** The guardrail's name means something only to a developer. */
const refusalView = guardrail => html`<div class="warning refusal">
  <b>The agent has refused this request.</b>${session.site.dev ? html` Guardrail: <code>${guardrail}</code>` : null}
</div>`;

function failureView(chat, { replaces, transcript, has_finished_tools: hasTools }, steps) {
  if (chat.conflict) return html`<p class="warning">${chat.conflict}</p>`;
  const summary = "The turn has failed.";
  const detail = transcript.error ? html`<small>${sentence(transcript.error.detail)}</small>` : null;
  const hint = hasTools
    ? "Tools have run in this turn. A retry repeats none that has finished."
    : replaces && "Nothing is replaced yet. A new message continues the conversation as it was.";
  return html`
    ${steps?.failure(summary) ?? html`<div class="failure"><b>${summary}</b>${detail}</div>`}
    ${chat.isRetriable ? html`<div class="row">
      <button class="primary" ?disabled=${chat.isSending || Boolean(chat.active)} @click=${() => chat.retry()}>Retry</button>
      ${hint ? html`<small>${hint}</small>` : null}
    </div>` : null}`;
}

const progress = ({ transcript }, steps) =>
  html`<span class="working">${transcript.state === "waiting" ? "Waiting" : "Working"}</span>${steps?.button()}`;

function outcome(chat, turn, steps) {
  const { response } = turn;
  const { input_tokens: tokensIn, output_tokens: tokensOut } = response?.usage ?? {};
  const message = chat.regeneratedBy(turn);
  const regenerate = () => {
    const isLast = turn === chat.turns.at(-1);
    if (isLast || confirm("Regenerate this response? The messages after it will be removed.")) chat.regenerate(message);
  };
  return html`
    ${response?.stopped ? html`<span>${response.failed ? "Failed" : "Stopped"}</span>` : null}
    ${response?.truncated ? html`<span>Shortened in the history</span>` : null}
    ${tokensIn || tokensOut ? html`<span class="tokens">${tokensIn} tokens in, ${tokensOut} out</span>` : null}
    ${steps?.button()}
    ${message ? html`<button class="quiet" @click=${regenerate}>${response ? "Regenerate" : "Start over"}</button>` : null}`;
}

const isNewSpeaker = (parts, index) => parts[index].kind !== "gap" && parts[index].source !== parts[index - 1]?.source;

/** The hosted agent has no source of its own, or only a number if it talks in several steps at once. */
const speakerOf = ({ source }, name) => (!source || source.startsWith("#") ? `${name} ${source}`.trim() : source);

function answersView(input, asked) {
  return Object.entries(input.answers).map(([id, answer]) => {
    const request = asked.findLast(candidate => candidate.id === id);
    if (isReview(request)) {
      return html`<div class="message agent">${markdown(request.text)}</div>
        <p class="message user">${answer === "" ? "Approved" : asLine(answer)}</p>`;
    }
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

function dataView(label, data, key, isOpen = false) {
  if (data === null) return null;
  return memo(`${key} ${label}`, [data], () => html`<details class="tool" ?open=${isOpen}>
    <summary><b>${label}</b>${preview(data)}</summary><div class="copyable">${code(data)}${copyButton(asText(data))}</div>
  </details>`);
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

function partsView(chat, turn, key) {
  const parts = partsOf(turn).filter(part => !["text", "reasoning"].includes(part.kind) || part.text.trim());
  const counts = new Map();
  return keyedList(`${key} parts`, parts.map((part, index) => {
    // A part keeps its element when the history replaces the events, although its index may change.
    const group = JSON.stringify([part.kind, part.source, part.id ?? ""]);
    counts.set(group, (counts.get(group) ?? 0) + 1);
    const speaker = isNewSpeaker(parts, index) && speakerOf(part, chat.name);
    const status = statusOf(part, turn, turn === chat.active);
    return memo(`${key} ${group} ${counts.get(group)}`, [part.text || part, speaker, status], () =>
      html`${speaker ? html`<small class="speaker">${speaker}</small>` : null}${PART_VIEWS[part.kind](part, status)}`);
  }));
}

function statusOf(part, { response, transcript }, isActive) {
  if (part.kind === "reasoning" && isActive && transcript.isOpen(part)) return "thinking";
  if (part.kind !== "tool") return "";
  if (part.has_result) return part.is_error ? "failed" : "done";
  if (isActive) return "running";
  return response?.requests.length ? "asked" : "cut off";
}

const PART_VIEWS = {
  text: ({ text }) => html`<div class="said"><div class="message agent">${markdown(text)}</div>${copyButton(text)}</div>`,
  reasoning: reasoningView,
  tool: toolView,
  custom: ({ data }) => html`<small class="custom">${asLine(data)}</small>`,
  gap: () => html`<small>Some of this turn is no longer available.</small>`,
};

/** While the model thinks, the folded block shows its latest sentence. */
function reasoningView({ text }, status) {
  const excerpt = status ? text.slice(-THOUGHT_CHARS).trim().split(/[.?!]\s|\n/).at(-1) : text;
  return html`<details class="tool reasoning">
    <summary><b>Reasoning</b>${preview(excerpt)}<span>${status}</span></summary><p>${text.trim()}</p>
  </details>`;
}

function toolView(part, status) {
  const hint = part.is_error && session.site.dev ? "; the turn's steps have its error" : "";
  const mark = part.abridged ? html`<small title="The history has only the start of a long value">abridged · </small>` : null;
  return html`<details class="tool ${status}">
    <summary><b>${part.name}</b>${preview(part.arguments ?? "")}<span>${mark}${status}</span></summary>
    ${part.arguments ? code(part.arguments) : null}${part.has_result ? code(hint ? part.result + hint : part.result) : null}
  </details>`;
}

function openRequests(chat) {
  const own = chat.requests.filter(asked => !asked.approvers && !(asked.id in chat.answers) && !chat.isAnswerBinding);
  const guarded = session.site.dev ? [] : chat.requests.filter(asked => asked.approvers); // in dev, the inbox has them
  return html`
    ${own.map(asked => requestCard(`${chat.url} ${asked.id}`, asked, answer => chat.answer(asked.id, answer)))}
    ${guarded.map(asked => html`<div class="request"><p>${asked.text || asked.tool}</p>
      ${asked.arguments === null || asked.arguments === undefined ? null : code(asked.arguments)}
      ${deadline(asked)}</div>`)}`;
}
