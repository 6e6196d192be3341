// The user's answers to some of the open requests. The server takes them only all at once.

import { forget, recall, remember } from "./storage.js";

export class Answers {
  #key;
  /** By request id. */
  #given;

  constructor(key) {
    this.#key = key;
    this.#given = recall(key) ?? {};
  }

  has(id) {
    return id in this.#given;
  }

  get(id) {
    return this.#given[id];
  }

  /** Returns the answers to these requests if this one completes them, and otherwise null. */
  add(id, value, requests) {
    this.#given[id] = value;
    // The last isn't stored: after a reload, no card would be left that sends them.
    if (requests.every(asked => this.has(asked.id))) return Object.fromEntries(requests.map(asked => [asked.id, this.get(asked.id)]));
    remember(this.#key, this.#given);
    return null;
  }

  withdraw(id) {
    delete this.#given[id];
    remember(this.#key, this.#given);
  }

  clear() {
    this.#given = {};
    forget(key => key === this.#key);
  }
}
