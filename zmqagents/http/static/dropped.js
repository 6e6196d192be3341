// Failed messages that the conversation has gone on without. The server forgets them, so only this browser has them.

import { recall, remember } from "./storage.js";

export class DroppedMessages {
  #key;
  /** Oldest first: {id, after, input}. `after` is the id of the turn before it, or null. */
  #messages;

  constructor(key) {
    this.#key = key;
    this.#messages = recall(key) ?? [];
  }

  /** Notes a failed turn before any later one can displace it. Of its files, it retains only the names. */
  add({ id, input: { text, data, files = [] } }, after) {
    if (this.#messages.some(message => message.id === id)) return;
    const named = files.map(({ media_type, name }) => ({ media_type, name }));
    this.#messages.push({ id, after, input: { text, data, files: named } });
    remember(this.#key, this.#messages);
  }

  remove(ids) {
    const others = this.#messages.filter(message => !ids.includes(message.id));
    if (others.length < this.#messages.length) remember(this.#key, others);
    this.#messages = others;
  }

  after(id) {
    return this.#messages.filter(message => message.after === id);
  }
}
