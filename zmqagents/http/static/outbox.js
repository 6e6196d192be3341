// What this page has sent last, until it knows that the server has it. A response may be lost, or the page may be
// reloaded before it comes.

import { newId } from "./api.js";
import { forget, recall, remember } from "./storage.js";

const MAX_STORED_CHARS = 100_000; // a larger body would displace a draft's files, so only this page knows it

/** A proxy that gives up on the server responds with a 502 or a 504. */
export const mayHaveArrived = ({ status }) => status === 0 || status >= 500;

export class Outbox {
  #key;
  /** {id, content}, if it has been added since the last reload. */
  #added = null;

  constructor(key) {
    this.#key = key;
  }

  /** Its id and the `notes` that it was added with, or null. */
  get entry() {
    return recall(this.#key);
  }

  /** Returns the id to send it with. After a lost response, the same body has the same id, so that it counts once. */
  add(body, notes = {}) {
    const content = JSON.stringify(body);
    const earlier = this.#added ?? this.entry;
    const id = earlier?.content === content ? earlier.id : newId();
    this.#added = { id, content };
    remember(this.#key, { ...notes, id, content: content.length > MAX_STORED_CHARS ? null : content });
    return id;
  }

  clear() {
    this.#added = null;
    forget(key => key === this.#key);
  }
}
