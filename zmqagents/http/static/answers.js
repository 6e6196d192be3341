// The user's answers to some of the open requests. The server takes them only all at once.

import { forget, recall, remember } from "./storage.js";

export class Answers {
  #key;
  /** By request id, those that only this tab has. The others are read each time, since a developer's tabs share them. */
  #unstored = {};

  constructor(key) {
    this.#key = key;
  }

  get #given() {
    return { ...recall(this.#key), ...this.#unstored };
  }

  has(id) {
    return id in this.#given;
  }

  get(id) {
    return this.#given[id];
  }

  /** Returns the answers to these requests if this one completes them, and otherwise null. */
  add(id, value, requests) {
    const given = { ...this.#given, [id]: value };
    const isComplete = requests.every(asked => asked.id in given);
    // The last isn't stored: after a reload, no card would be left that sends them.
    if (isComplete || !remember(this.#key, given)) this.#unstored = given;
    return isComplete ? Object.fromEntries(requests.map(asked => [asked.id, given[asked.id]])) : null;
  }

  withdraw(id) {
    const { [id]: withdrawn, ...others } = this.#given;
    this.#unstored = remember(this.#key, others) ? {} : others;
  }

  /** The server has them. What was typed stays, since the requests reopen if their turn fails. */
  clear() {
    this.#unstored = {};
    forget(key => key === this.#key);
  }

  /** The storage key for what is typed into a request's card. */
  keyOfTyped(id) {
    return `${this.#key} typed ${id}`;
  }

  /** Forgets what was typed for any other request, and the answers if none is open. */
  retain(requests) {
    const open = requests.map(asked => this.keyOfTyped(asked.id));
    forget(key => key.startsWith(this.keyOfTyped("")) && !open.includes(key));
    if (!requests.length) this.clear();
  }
}
