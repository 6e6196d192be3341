// What a turn has said and done, from its events. It is for turns that the history lacks: active and failed ones.

import { follow } from "./api.js";
import { redrawNextFrame } from "./view.js";

// Members of custom events.
const UNSTREAMED = "zmqagents.message";
const SHARED_STATE = "zmqagents.state";

export class Transcript {
  /** As the `messages` of a history entry, with two more kinds: custom and gap. */
  parts = [];
  /** The job's, as of its latest event. */
  state = "queued";
  /** The latest that the agent has sent, if any. */
  sharedState = null;
  /** The problem document, once the turn has failed. */
  error = null;

  /** By source, the message that its next delta may continue. */
  #open = new Map();
  /** The sources that begin each message with an empty text. Others may talk in the middle of such a message. */
  #markingSources = new Set();

  /** Reads the turn's events from the first. */
  constructor(url, { done = () => {}, lost = () => {} } = {}) {
    const on = apply => data => {
      apply({ source: "", ...data });
      redrawNextFrame();
    };
    this.events = follow(url, {
      status: on(({ state }) => (this.state = state)),
      restart: on(() => this.#discard()),
      gap: on(() => this.parts.push({ kind: "gap" })),
      text: on(delta => this.#addDelta("text", delta)),
      reasoning: on(delta => this.#addDelta("reasoning", delta)),
      tool_call: on(call => this.#add({ kind: "tool", ...call })),
      tool_result: on(result => this.#addResult(result)),
      custom: on(event => this.#addCustom(event)),
      done: on(outcome => {
        this.error = outcome.error;
        done(outcome);
      }),
      lost,
    });
  }

  /** Whether more text may be appended to this part. */
  isOpen(part) {
    if (this.#open.get(part.source) !== part) return false;
    return this.#markingSources.has(part.source) || part === this.parts.findLast(other => other.kind !== "custom");
  }

  #discard() {
    this.parts = [];
    this.sharedState = null;
    this.#open.clear();
  }

  #add(message) {
    this.#open.delete(message.source);
    this.parts.push(message);
  }

  #addDelta(kind, { text, source }) {
    const message = this.#open.get(source);
    if (!text && source) {
      this.#markingSources.add(source);
      this.#open.delete(source);
    } else if (message?.kind === kind && this.isOpen(message)) {
      message.text += text;
    } else if (text && !this.parts.some(part => part.isWhole && part.text === text)) {
      this.parts.push({ kind, source, text });
      this.#open.set(source, this.parts.at(-1));
    }
  }

  #addResult({ source, ...result }) {
    this.#open.delete(source);
    const calls = this.parts.filter(part => part.kind === "tool" && part.id === result.id && !part.has_result);
    const call = calls.find(part => part.source === source) ?? calls[0]; // concurrent agents may use the same id
    const ended = { kind: "tool", source, ...call, ...result, has_result: true };
    if (call) this.parts[this.parts.indexOf(call)] = ended;
    else this.parts.push(ended); // the call was in the turn that has asked for its approval
  }

  #addCustom({ data, source }) {
    if (data?.[SHARED_STATE]) this.sharedState = data[SHARED_STATE];
    else if (typeof data?.[UNSTREAMED] === "string") {
      // If it becomes the answer, it arrives once more as a delta.
      this.#add({ kind: "text", source, text: data[UNSTREAMED], isWhole: true });
    } else this.parts.push({ kind: "custom", source, data });
  }
}
