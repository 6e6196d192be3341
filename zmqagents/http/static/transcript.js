// What was said and done in one turn, from its events. The history has only the response, and the worker has the
// events only for as long as it runs. So the browser stores the transcripts that it has seen.

import { follow } from "./api.js";
import { TRANSCRIPT, recall, remember } from "./storage.js";
import { redrawNextFrame } from "./view.js";

const UNSTREAMED = "zmqagents.message"; // the member of a custom event that holds a whole message

export class Transcript {
  /** Each has a `kind`: text, tool, custom or gap. All but a gap have a `source`. */
  parts = [];
  /** The job's, as of its latest event. */
  state = "queued";

  /** By source, the message that it has begun. Others may talk meanwhile. */
  #begun = new Map();
  #hasAttemptEnded = false;
  #shown = null;

  /** Null if the browser doesn't have it. */
  static recall(key) {
    const parts = recall(TRANSCRIPT + key);
    return parts && Object.assign(new Transcript(), { parts });
  }

  remember(key) {
    if (this.parts.length) remember(TRANSCRIPT + key, this.parts);
  }

  /** Reads the turn's events from the first. Returns their EventSource. */
  follow(url, { done, lost }) {
    const on = apply => data => {
      this.#hasAttemptEnded = false;
      apply(data);
      this.#shown = null;
      redrawNextFrame();
    };
    const events = follow(url, {
      status: on(({ state }) => {
        this.state = state;
        this.#hasAttemptEnded = true;
      }),
      restart: on(() => this.#discard()),
      gap: on(() => this.parts.push({ kind: "gap" })),
      text: on(delta => this.#addText(delta)),
      tool_call: on(call => this.parts.push({ kind: "tool", source: "", ...call })),
      tool_result: on(result => this.#addResult(result)),
      custom: on(event => this.#addCustom(event)),
      done: outcome => {
        // The attempt that has succeeded has sent nothing, so no `restart` has withdrawn the one before it.
        if (this.#hasAttemptEnded && outcome.state === "succeeded") this.#discard();
        this.state = outcome.state;
        done(outcome);
      },
      lost,
    });
    // By the time the browser is back, the worker may be gone, with the rest of this part.
    events.addEventListener("error", () => Object.assign(this.parts.at(-1) ?? {}, { mayBeCutOff: true }));
    return events;
  }

  /** The parts to show. They include the response's text, once. */
  shown(response = "") {
    if (this.#shown?.response !== response) {
      const parts = withoutEchoes(this.parts.filter(part => part.kind !== "text" || part.text.trim()));
      this.#shown = { response, parts: response.trim() ? withResponse(parts, response) : parts };
    }
    return this.#shown.parts;
  }

  #discard() {
    this.parts = [];
    this.#begun.clear();
    this.#shown = null;
  }

  /** An empty text begins a message. A source that sends none ends its message wherever another part follows. */
  #addText({ text, source = "" }) {
    const last = this.parts.at(-1);
    const isContinued = last?.kind === "text" && last.source === source && !last.isWhole;
    const message = this.#begun.get(source) ?? (isContinued ? last : null);
    const isStart = text === "" && source !== "";
    if (message && !isStart) {
      message.text += text;
      return;
    }
    this.parts.push({ kind: "text", source, text });
    if (isStart) this.#begun.set(source, this.parts.at(-1));
  }

  #addResult({ source = "", ...result }) {
    this.#begun.delete(source);
    const index = this.parts.findLastIndex(part => part.kind === "tool" && part.id === result.id && !part.hasEnded);
    const ended = { kind: "tool", source, ...this.parts[index], ...result, hasEnded: true };
    if (index < 0) this.parts.push(ended); // the call was in the turn that has asked for its approval
    else this.parts[index] = ended;
  }

  #addCustom({ data, source = "" }) {
    const text = data?.[UNSTREAMED];
    this.parts.push(typeof text === "string" ? { kind: "text", source, text, isWhole: true } : { kind: "custom", source, data });
  }
}

/** A workflow may end by streaming again what its agents have said among themselves. */
function withoutEchoes(parts) {
  const unechoed = [];
  return parts.filter(part => {
    if (part.kind !== "text") return true;
    const index = part.isWhole ? -1 : unechoed.findIndex(said => said.source === part.source && said.text === part.text);
    if (index >= 0) unechoed.splice(index, 1);
    if (part.isWhole) unechoed.push(part);
    return index < 0;
  });
}

/**
 * The response is the last message, or several messages joined, or a text that nobody has streamed, depending on the
 * framework. Comparing the characters tells which. Whatever they don't prove to be on the page is added.
 */
function withResponse(parts, response) {
  const isFragment = part => part.kind === "text" && response.includes(part.text);
  if (parts.some(part => part.kind === "gap")) parts = parts.filter(part => !isFragment(part));
  const texts = parts.filter(part => part.kind === "text");
  const { used, rest } = tiling(texts, response);
  if (!rest.trim()) return parts;

  const last = parts.at(-1);
  const isLastStreamed = last?.kind === "text" && !last.isWhole;
  const earlier = parts.slice(0, -1);
  // The response completes a stream that has broken off. But in a team, it may be another member's that starts alike.
  const isCompleted = isLastStreamed && used.at(-1) === last && (!last.source || last.mayBeCutOff);
  if (isCompleted) return [...earlier, { ...last, text: last.text.trimEnd() + rest }];
  // Nothing has separated the response from the text before it, such as a provider's own web search.
  const before = isLastStreamed ? withoutEnd(last.text, response) : null;
  if (before !== null) return [...earlier, { ...last, text: before }, { ...last, text: response }];
  return [...parts, { kind: "text", source: "", text: response }];
}

/** The whole messages with which a text begins, and the rest of it. */
function tiling(messages, text) {
  const unused = messages.toSorted((one, other) => other.text.length - one.text.length);
  const used = [];
  for (;;) {
    const index = unused.findIndex(message => withoutStart(text, message.text) !== null);
    if (index < 0) return { used, rest: text };
    used.push(...unused.splice(index, 1));
    text = withoutStart(text, used.at(-1).text);
  }
}

/** Null unless the text starts so. White space doesn't count, since each framework joins texts with its own. */
function withoutStart(text, start) {
  const visible = /\S/g;
  for (const [character] of start.matchAll(/\S/g)) {
    if (visible.exec(text)?.[0] !== character) return null;
  }
  return text.slice(visible.lastIndex);
}

/** Null unless the text ends so, and that is not within a word or a number. */
function withoutEnd(text, end) {
  if (!text.trimEnd().endsWith(end.trim())) return null;
  const before = text.trimEnd().slice(0, -end.trim().length);
  const isWithinWord = /[\p{L}\p{N}-]$|\p{N}[.,]$/u.test(before.slice(-2)) && /^[\p{Ll}\p{N}]/u.test(end);
  return isWithinWord ? null : before;
}
