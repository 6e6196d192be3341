// What the page receives from the server. Each source knows whether it is stale.

import { duration } from "./format.js";

const LATE_MS = 4_000; // after it is due; the server needs up to 3 s to get past a host that doesn't respond
const REFRESH_MS = 2_000;
const SLOW_FACTOR = 10; // what takes long to load, such as a job with many large steps, is refreshed less often
const MAX_PAUSE_MS = 5_000; // since a load is also slow if a worker was blocked for a moment
const TIMEOUT_MS = 30_000; // for a connection that has died silently; the server waits less long for hosts
const SAMPLE_MS = 2_000; // the feed's longest interval
const RECONNECT_MS = 10_000;
const HIDDEN_MS = 300_000;

// Times are by the wall clock, which also runs while the machine sleeps.
class Source {
  error = "";

  constructor() {
    this.received(0);
  }

  received(nextInMs) {
    this.receivedMs = Date.now();
    this.dueMs = this.receivedMs + nextInMs;
  }

  get isStale() {
    return Boolean(this.error) || Date.now() > this.dueMs + LATE_MS;
  }

  get age() {
    return duration(Math.max(Date.now() - this.receivedMs, 100) / 1_000);
  }
}

// One of the server's documents, loaded again and again, one request at a time, until `stop`.
export class Resource extends Source {
  data = null;
  #stopping = new AbortController();
  #isDue = true;
  #wake = () => {};

  constructor(page, path, { refreshMs = REFRESH_MS, delayMs = 0, onLoad = () => {} } = {}) {
    super();
    Object.assign(this, { page, path, refreshMs, onLoad });
    this.#follow(delayMs);
  }

  // Why the last load has failed, for a view that goes on showing `data`.
  get problem() {
    return this.error && `Can't tell what is stored now. ${this.error}`;
  }

  stop() {
    this.#stopping.abort(); // a browser has only six connections to the server
  }

  refresh() {
    this.#isDue = true;
    this.#wake();
  }

  async #follow(delayMs) {
    if (delayMs) await this.#sleep(delayMs);
    while (!this.#stopping.signal.aborted) {
      let pauseMs = this.refreshMs;
      if (this.#isDue || !(document.hidden || this.page.isPaused)) {
        this.#isDue = false;
        pauseMs = await this.#load();
        this.page.redraw();
      }
      if (!this.#isDue) await this.#sleep(pauseMs); // else an action has ended while the request was under way
    }
  }

  #sleep(ms) {
    return new Promise((resolve) => {
      this.#wake = resolve;
      setTimeout(resolve, ms);
    });
  }

  // Returns the pause before the next load.
  async #load() {
    const startedMs = performance.now();
    try {
      const response = await this.page.server.get(this.path, AbortSignal.any([this.#stopping.signal, AbortSignal.timeout(TIMEOUT_MS)]));
      if (response.ok) Object.assign(this, { data: await response.json(), error: "" });
      else this.error = await response.text();
    } catch {
      this.error = "The dashboard does not respond.";
    }
    if (this.error) return REFRESH_MS;
    const pauseMs = Math.min(Math.max(this.refreshMs, SLOW_FACTOR * (performance.now() - startedMs)), MAX_PAUSE_MS);
    this.received(pauseMs);
    this.onLoad(this.data);
    return pauseMs;
  }
}

// The samples of the cluster. A page that has been hidden for a while closes the stream, and costs the cluster nothing.
export class SampleStream extends Source {
  isConnected = false;
  isExpired = false;
  #events;
  #newestMs = 0;
  #silence;
  #hidden;

  constructor(url, onSample, onError) {
    super();
    Object.assign(this, { url, onSample, onError });
    this.#open();
    this.#closeWhileHidden(); // it may have been opened in the background
    document.addEventListener("visibilitychange", () => this.#closeWhileHidden());
  }

  #open() {
    this.#events?.close();
    this.#events = new EventSource(this.url);
    this.#events.onmessage = ({ data }) => this.#receive(JSON.parse(data));
    this.#events.onerror = () => {
      this.isConnected = false;
      this.isExpired = this.#events.readyState === EventSource.CLOSED; // a dashboard that has restarted refuses the old token
      if (this.isExpired) this.#close();
      this.onError();
    };
    this.#watch();
  }

  #close() {
    this.#events.close();
    clearTimeout(this.#silence);
  }

  // The browser reconnects by itself only after an error, which a proxy or a dead network may never cause.
  #watch() {
    clearTimeout(this.#silence);
    this.#silence = setTimeout(() => this.#open(), RECONNECT_MS);
  }

  #receive(sample) {
    this.isConnected = true;
    if (sample.at_ms <= this.#newestMs) return; // a new connection brings the last minute again
    this.#newestMs = sample.at_ms;
    this.received(SAMPLE_MS);
    this.#watch();
    this.onSample(sample);
  }

  #closeWhileHidden() {
    clearTimeout(this.#hidden);
    if (document.hidden) this.#hidden = setTimeout(() => this.#close(), HIDDEN_MS);
    else if (this.#events.readyState === EventSource.CLOSED && !this.isExpired) this.#open();
  }
}
