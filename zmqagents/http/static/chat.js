// The view of a conversation.

import { session } from "./api.js";
import { composer } from "./composer.js";
import { approves, isInDoubt, partsOf, statusOfCall } from "./exchanges.js";
import { html } from "./lit-html.js";
import { markdown } from "./markdown.js";
import { decisionText, deadline, isReview, requestCard } from "./requests.js";
import { asLine, asText, code, copyButton, iconButton, keyed, keyedList, memo, preview, sentence } from "./view.js";

const THOUGHT_CHARS = 200; // of the end of a model's reasoning, in which its latest sentence is sought
const CALL_CHARS = 200; // of the arguments that tell one approval of a tool from another
const IN_DOUBT = "A tool had begun when this turn ended, and may have acted.";

export function chatView(chat, inbox) {
  const turns = [...chat.shownTurns, ...(chat.active ? [chat.active] : [])];
  const droppedAfter = id => chat.droppedAfter(id).map(message => droppedView(message, `${chat.url} dropped ${message.id}`));
  const asked = chat.turns.flatMap(turn => turn.response?.requests ?? []);
  const views = [
    ...(chat.isLoaded && !chat.hasEarlierTurns ? droppedAfter(null) : []),
    ...turns.flatMap(turn => [turnView(chat, turn, turns, asked), ...droppedAfter(turn.id)]),
  ];
  const isEmpty = chat.isLoaded && !views.length && !chat.hasEarlierTurns;
  return keyed(chat.url, html`
    <div class="log" role="log" aria-label="Conversation" aria-busy=${Boolean(chat.active)} tabindex="0">
      <div class="column">
        ${isEmpty ? html`<p class="empty">Send ${chat.form ? "an input" : "a message"} to <b>${chat.name}</b>.</p>` : null}
        ${chat.hasEarlierTurns ? html`<button class="quiet" @click=${() => chat.showEarlier()}>Show earlier turns</button>` : null}
        ${keyedList(`${chat.url} turns`, views)}
        ${chat.active ? null : openRequests(chat)}
        ${inbox.viewOf(request => request.agent === chat.agent)}
      </div>
    </div>
    ${composer(chat)}`);
}

/** The same for the active turn and a finished one, so that what the reader has opened or selected stays. */
function turnView(chat, turn, turns, asked) {
  const { input, response } = turn;
  const key = `${chat.url}/${turn.id}`;
  const steps = chat.stepsOf(turn);
  const isActive = turn === chat.active;
  return keyed(key, html`<article class=${chat.editedTurns.includes(turn) ? "edited" : ""}>
    ${input.answers ? answersView(input, asked, chat.begunRequests) : input.notice ? noticeView(input, key) : sentView(chat, turn, key)}
    ${partsView(chat, turn, turns, key)}
    ${response?.citations ? sourcesView(response.citations) : null}
    ${typeof response?.refusal === "string" ? refusalView(response.refusal) : null}
    ${response?.cut_off ? html`<p class="warning cut-off">This answer was cut off at the model's token limit.</p>` : null}
    ${dataView("shared state", chat.sharedStateOf(turn), key)}
    ${response ? [filesView(response.files), dataView("output", response.data, key, !response.text)] : null}
    ${response?.in_doubt ? html`<p class="warning in-doubt">${IN_DOUBT}</p>` : null}
    ${response || isActive ? null : failureView(chat, turn, steps)}
    <footer>${isActive ? progress(turn, steps) : outcome(chat, turn, steps)}</footer>
    ${steps?.warnings()}${steps?.timeline()}
  </article>`);
}

const droppedView = ({ input }, key) => keyed(key, html`<article class="dropped">
  <div class="sent"><div class="actions">${copyButton(input.text || asText(input.data ?? ""))}</div><div>${inputView(input, key)}</div></div>
  <footer>This turn has failed, and the agent doesn't remember it.</footer>
</article>`);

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

function failureView(chat, turn, steps) {
  const { replaces, transcript, has_finished_tools: hasTools } = turn;
  if (chat.conflict) return html`<p class="warning">${chat.conflict}</p>`;
  const summary = "The turn has failed.";
  const detail = transcript.error ? html`<small>${sentence(transcript.error.detail)}</small>` : null;
  const inDoubt = isInDoubt(turn);
  let hint = replaces && "Nothing is replaced yet. A new message continues the conversation as it was.";
  if (inDoubt) hint = "A retry runs that tool again, but none that has finished.";
  else if (hasTools) hint = "Tools have run in this turn. A retry repeats none that has finished.";
  const hasCards = ownRequests(chat).some(asked => asked.kind === "approval" && chat.begunRequests.includes(asked.id));
  return html`
    ${steps?.failure(summary) ?? html`<div class="failure"><b>${summary}</b>${detail}</div>`}
    ${inDoubt ? html`<p class="warning in-doubt">${IN_DOUBT}</p>` : null}
    ${chat.isRetriable && !hasCards ? html`<div class="row">
      <button class=${inDoubt ? "" : "primary"} ?disabled=${chat.isSending || Boolean(chat.active)}
        @click=${() => chat.retry()}>${inDoubt ? "Retry anyway" : "Retry"}</button>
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
    ${response?.stopped ? html`<span>${endingOf(response)}</span>` : null}
    ${response?.truncated ? html`<span>Shortened in the history</span>` : null}
    ${tokensIn || tokensOut ? html`<span class="tokens">${tokensIn} tokens in, ${tokensOut} out</span>` : null}
    ${steps?.button()}
    ${message ? html`<button class="quiet" @click=${regenerate}>${response ? "Regenerate" : "Start over"}</button>` : null}`;
}

function endingOf({ failed, dismissed }) {
  if (failed) return "Failed";
  return dismissed ? "Dismissed" : "Stopped";
}

const isNewSpeaker = (parts, index) => parts[index].kind !== "gap" && parts[index].source !== parts[index - 1]?.source;

/** The hosted agent has no source of its own, or only a number if it talks in several steps at once. */
const speakerOf = ({ source }, name) => (!source || source.startsWith("#") ? `${name} ${source}`.trim() : source);

/** The history has a decision without an answer for a no that came after the approved tool had begun. */
function answersView({ answers, decisions = {} }, asked, begun) {
  return Object.keys({ ...answers, ...decisions }).map(id => {
    const request = asked.findLast(candidate => candidate.id === id);
    const answer = answers[id];
    const isWithdrawal = !(id in answers) || (begun.includes(id) && request?.kind === "approval" && !approves(answer));
    const text = decisionText(request, answer, decisions[id], isWithdrawal);
    const subject = isReview(request)
      ? html`<div class="message agent">${markdown(request.text)}</div>`
      : html`<small class="answered">${request ? request.text || callOf(request) : null}</small>`;
    return html`${subject}<p class="message user">${text}</p>`;
  });
}

const callOf = ({ tool, arguments: given }) => `${tool ?? ""} ${given ? asLine(given).slice(0, CALL_CHARS) : ""}`.trim();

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

function partsView(chat, turn, turns, key) {
  const parts = partsOf(turn).filter(part => !["text", "reasoning"].includes(part.kind) || part.text.trim());
  const counts = new Map();
  return keyedList(`${key} parts`, parts.map((part, index) => {
    // A part keeps its element when the history replaces the events, although its index may change.
    const group = JSON.stringify([part.kind, part.source, part.id ?? ""]);
    counts.set(group, (counts.get(group) ?? 0) + 1);
    const speaker = isNewSpeaker(parts, index) && speakerOf(part, chat.name);
    const status = statusOf(part, turn, turns, turn === chat.active);
    return memo(`${key} ${group} ${counts.get(group)}`, [part.text || part, speaker, status], () =>
      html`${speaker ? html`<small class="speaker">${speaker}</small>` : null}${PART_VIEWS[part.kind](part, status)}`);
  }));
}

function statusOf(part, turn, turns, isActive) {
  if (part.kind === "reasoning" && isActive && turn.transcript.isOpen(part)) return "thinking";
  return part.kind === "tool" ? statusOfCall(part, turn, turns, isActive) : "";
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
  return html`<details class="tool ${status.replaceAll(" ", "-")}">
    <summary><b>${part.name}</b>${preview(part.arguments ?? "")}<span>${mark}${status}</span></summary>
    ${part.arguments ? code(part.arguments) : null}${part.has_result ? code(hint ? part.result + hint : part.result) : null}
  </details>`;
}

const ownRequests = chat => (chat.isAnswerBinding ? [] : chat.requests.filter(asked => !asked.approvers));

function ownCard(chat, asked) {
  const { id } = asked;
  const isBegun = chat.begunRequests.includes(id);
  const options = { isBegun, storageKey: chat.answers.keyOfTyped(id) };
  if (chat.answers.has(id)) {
    const answer = chat.answers.get(id);
    options.outcome = decisionText(asked, answer, undefined, isBegun && asked.kind === "approval" && !approves(answer));
    options.change = chat.isSending ? null : () => chat.changeAnswer(id);
  }
  return requestCard(`${chat.url} ${id}`, asked, answer => chat.answer(id, answer), options);
}

function openRequests(chat) {
  const guarded = session.site.dev ? [] : chat.requests.filter(asked => asked.approvers); // in dev, the inbox has them
  return html`
    ${ownRequests(chat).map(asked => ownCard(chat, asked))}
    ${guarded.map(asked => html`<div class="request"><p>${asked.text || asked.tool}</p>
      ${asked.arguments === null || asked.arguments === undefined ? null : code(asked.arguments)}
      ${deadline(asked)}</div>`)}`;
}
