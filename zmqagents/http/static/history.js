// The end of a conversation's history. It fetches only the turns that may have changed, and earlier ones on demand.

import { request } from "./api.js";

const PAGE_TURNS = 30;
const RECENT_TURNS = 2; // a new turn, and the known one before it

export class History {
  /** Those that stand, oldest first: {id, input, response}. */
  turns = [];
  hasEarlier = false;

  #url;
  /** Two for each turn, also for one that was rolled back. */
  #entries = [];

  constructor(url) {
    this.#url = url;
  }

  get lastId() {
    return this.#entries.at(-1)?.turn_id;
  }

  /** Requests the conversation's document, for `update`. */
  async fetchNewest() {
    const fetchLast = count => request(`${this.#url}?last=${count}`);
    if (!this.#entries.length) return fetchLast(PAGE_TURNS);
    for (const count of [RECENT_TURNS, PAGE_TURNS]) {
      const recent = await fetchLast(count);
      if (!recent.ok || !recent.body.earlier || this.#startOf(recent.body.history) >= 0) return recent;
    }
    return fetchLast(this.#entries.length / 2 + PAGE_TURNS); // an edit has gone back further than a page
  }

  update({ history, earlier }) {
    const start = earlier ? this.#startOf(history) : -1;
    if (start < 0) this.#set(history, earlier);
    else this.#set([...this.#entries.slice(0, start), ...history], this.hasEarlier);
  }

  /** Resolves to the problem, if there is one. */
  async loadEarlier() {
    const before = this.#entries[0].turn_id;
    const { ok, body } = await request(`${this.#url}?${new URLSearchParams({ last: PAGE_TURNS, before })}`);
    if (this.#entries[0]?.turn_id !== before) return null; // a second click, or an update, was faster
    if (ok) this.#set([...body.history, ...this.#entries], body.earlier);
    else if (body.field === "before") this.hasEarlier = false; // max_history has dropped them since
    else return body;
    return null;
  }

  /**
   * Where the newest entries begin among the loaded ones; -1 if those before them may have changed.
   * Only the end of a history is ever rolled back, so the turns before one that still stands are unchanged.
   */
  #startOf(newest) {
    const indexOf = ({ turn_id: id, finished }) => this.#entries.findIndex(entry => entry.turn_id === id && entry.finished === finished);
    return newest.some(entry => !entry.cancelled && indexOf(entry) >= 0) ? indexOf(newest[0]) : -1;
  }

  #set(entries, hasEarlier) {
    this.#entries = entries;
    this.hasEarlier = hasEarlier;
    this.turns = [];
    for (let index = 0; index < entries.length; index += 2) {
      const [input, response] = entries.slice(index, index + 2);
      if (!response.cancelled) this.turns.push({ id: input.turn_id, input, response });
    }
  }
}
