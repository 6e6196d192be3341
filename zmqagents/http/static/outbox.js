// The turn that this page has sent last, until it knows that the server has it. A response may be lost, or the page
// may be reloaded before it comes.

import { newId } from "./api.js";
import { forget, recall, remember } from "./storage.js";

const summaryOf = ({ text, json, fields, fileNames, replaces }) => JSON.stringify([text, json, fields, fileNames, replaces]);

export class Outbox {
  #key;
  /** The body of the stored turn, which may be too large to store itself. */
  #content = null;
  #id = null;

  constructor(key) {
    this.#key = key;
  }

  /** {id, replaced}, or null. `replaced` has the ids of the turns that it names. */
  get turn() {
    return recall(this.#key);
  }

  /** Returns the id for a turn. After a lost response, the same body has the same id, so that it runs once. */
  add(body, draft) {
    const content = JSON.stringify(body);
    if (content !== this.#content) this.#id = newId();
    this.#content = content;
    remember(this.#key, { id: this.#id, replaced: replacedBy(body), draft: draft && summaryOf(draft) });
    return this.#id;
  }

  /** Whether the turn was sent from this draft, and that has not been edited since. */
  isFrom(draft) {
    return this.turn?.draft === summaryOf(draft);
  }

  clear() {
    this.#content = null;
    forget(key => key === this.#key);
  }
}

export const replacedBy = ({ replaces, through }) => (replaces ? [replaces, through] : []);
