// The stream on which the server says that a conversation has changed.

import { RETRY_MS, eventsOf } from "./api.js";

const MAX_RETRY_MS = 60_000; // without a built-in store, every attempt fails

/** It is closed while the tab is hidden, since all tabs share six connections. Each new stream begins with a change. */
export class Changes {
  #url;
  #changed;
  #events = null;
  #timer = null;
  #retryMs = RETRY_MS;

  constructor(url, changed) {
    this.#url = url;
    this.#changed = changed;
    document.addEventListener("visibilitychange", this.#connect);
    this.#connect();
  }

  get isOpen() {
    return this.#events?.readyState === EventSource.OPEN;
  }

  close() {
    document.removeEventListener("visibilitychange", this.#connect);
    this.#disconnect();
  }

  #disconnect() {
    clearTimeout(this.#timer);
    this.#events?.close();
  }

  #connect = () => {
    this.#disconnect();
    if (document.hidden) return;
    this.#events = eventsOf(this.#url);
    this.#events.addEventListener("changed", () => {
      this.#retryMs = RETRY_MS;
      this.#changed();
    });
    // The browser would never retry after an error status, and otherwise without backing off.
    this.#events.onerror = () => {
      this.#disconnect();
      this.#timer = setTimeout(this.#connect, this.#retryMs * (1 + Math.random() / 2));
      this.#retryMs = Math.min(2 * this.#retryMs, MAX_RETRY_MS);
    };
  };
}
