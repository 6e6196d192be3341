// One conversation. The server has all of it, so a reload of the page or of the worker loses nothing.

import { RETRY_MS, follow, newId, path, read, request, session } from "./api.js";
import { Steps } from "./steps.js";
import { redraw, sentence } from "./view.js";

export class Conversation {
  isLoaded = false;
  /** The id of its agent, which only dev reveals. */
  agent = null;
  /** Finished turns: {id, input, response}, or {id, input} for one that has failed. */
  turns = [];
  requests = [];
  /** The unfinished turn: {id, input, parts, state}. */
  active = null;
  /** The answers so far, by request id. They are sent together. */
  answers = {};
  draft = { text: "", files: [] };
  note = "";
  loadError = "";
  isSending = false;
  /** Whether Regenerate was refused, as it is if tools have finished in the turn. */
  needsForce = false;

  #events = null;
  #refreshes = 0;
  #isStale = false;
  #unsent = null;
  #steps = new Map();
  #replaced = new Map();

  constructor(name, id, changed) {
    this.name = name;
    this.id = id;
    this.changed = changed;
    this.url = path("conversations", name, id);
    this.refresh();
  }

  close() {
    this.#refreshes = NaN; // no refresh is the latest any more
    this.#events?.close();
  }

  /** Called every second. An approver's decision continues the conversation without this page. */
  tick() {
    if (this.#isStale || (this.requests.length && !this.active)) this.refresh();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
  }

  get canSend() {
    return this.isLoaded && !this.isSending && !this.active && !this.requests.length;
  }

  stepsOf(turn) {
    if (!turn || !this.agent) return null;
    if (!this.#steps.has(turn.id)) this.#steps.set(turn.id, new Steps(this.agent, turn.id));
    return this.#steps.get(turn.id);
  }

  /** The history has no tool calls, so those that this tab has seen are stored in it. */
  partsOf(turn) {
    return (turn.parts ??= JSON.parse(sessionStorage.getItem(`${this.url}/${turn.id}`)) ?? []);
  }

  async refresh() {
    const number = ++this.#refreshes;
    this.#isStale = false;
    const { ok, status, body: stored } = await request(this.url);
    const failed = session.site.dev ? await read(path("dev", "failed", this.name, this.id)) : { turns: [] };
    if (number !== this.#refreshes) return;
    this.loadError = ok ? "" : `The conversation can't be read: ${stored.detail}.`;
    if (!ok || !failed) {
      this.#isStale = status !== 500; // each try would log the agent's exception again
      return redraw();
    }
    this.agent = failed.agent;
    this.turns = turnsOf(stored.history, failed.turns);
    this.requests = stored.requests;
    this.isLoaded = true;
    for (const turn of failed.turns) {
      if (!this.stepsOf(turn).job?.last_error) this.stepsOf(turn).load();
    }
    this.#follow(stored.active_turn);
    redraw();
  }

  #follow(turn) {
    if (turn && turn.id === this.active?.id && this.#events.readyState !== EventSource.CLOSED) return;
    this.#events?.close();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
    this.active = turn && { ...turn, parts: [], state: "queued" };
    if (!turn) return;
    const active = this.active;
    const on = apply => data => {
      apply(data);
      redraw();
    };
    this.#events = follow(`${this.url}/turns/${encodeURIComponent(turn.id)}`, {
      status: on(({ state }) => (active.state = state)),
      restart: on(() => (active.parts = [])),
      gap: on(() => active.parts.push({ kind: "text", text: "…" })),
      text: on(delta => addText(active.parts, delta)),
      tool_call: on(call => addTool(active.parts, call)),
      tool_result: on(result => addTool(active.parts, { ...result, hasEnded: true })),
      custom: on(({ data }) => active.parts.push({ kind: "custom", data })),
      done: outcome => this.#finish(active, outcome),
      lost: () => setTimeout(() => this.refresh(), RETRY_MS),
    });
  }

  async #finish({ id, input, parts }, { state, error }) {
    try {
      sessionStorage.setItem(`${this.url}/${id}`, JSON.stringify(parts));
    } catch {
      // The storage is full. The turn is then shown without its tool calls.
    }
    if (state === "cancelled") this.note = "Stopped.";
    if (state === "failed" && !session.site.dev) this.note = sentence(error.detail);
    this.stepsOf({ id })?.load(); // for its warnings
    await this.refresh();
    if (state !== "succeeded" && !this.turns.some(turn => turn.id === id)) this.#restoreDraft(input);
    this.changed();
  }

  #restoreDraft({ text = "", files = [] }) {
    if (!this.draft.text && !this.draft.files.length) this.draft = { text, files: [...files] };
    redraw();
  }

  async #submit(body) {
    // After a lost response, the same message has the same id, so that it runs once.
    const content = JSON.stringify(body);
    const id = this.#unsent?.content === content ? this.#unsent.id : newId();
    this.isSending = true;
    this.needsForce = false;
    this.note = "";
    redraw();
    const response = await request(`${this.url}/turns/${id}`, { method: "PUT", body });
    this.#unsent = response.status === 0 ? { id, content } : null;
    this.isSending = false;
    if (response.ok) {
      this.#refreshes++; // one that is under way doesn't know this turn
      this.requests = [];
      this.#replaced.set(id, body.replaces);
      this.#follow({ id, input: body, replaces: body.replaces });
    } else {
      this.note = `Not sent: ${sentence(response.body.detail)}`;
    }
    redraw();
    return response;
  }

  async send() {
    const { text, files } = this.draft;
    if (!this.canSend || !(text.trim() || files.length)) return;
    this.draft = { text: "", files: [] };
    if (!(await this.#submit({ text, files })).ok) this.#restoreDraft({ text, files });
  }

  async answer(id, value) {
    if (this.isSending) return;
    this.answers[id] = value;
    const own = this.requests.filter(asked => !asked.approvers);
    if (own.some(asked => !(asked.id in this.answers))) return redraw();
    const answers = Object.fromEntries(own.map(asked => [asked.id, this.answers[asked.id]]));
    this.answers = {};
    await this.#submit({ answers });
  }

  /** The message that Regenerate or Try again would send: the latest one, unless the history has dropped its contents. */
  get repeatable() {
    const last = this.turns.at(-1);
    if (!this.canSend || !last || (!last.response && last.input.answers)) return null;
    const message = last.response ? this.turns.findLast(turn => turn.response && !turn.input.answers) : last;
    return message?.input.truncated ? null : message;
  }

  async regenerate({ force = false } = {}) {
    if (!this.repeatable) return;
    const { text, files, data } = this.repeatable.input;
    const last = this.turns.at(-1);
    // If a regeneration has failed, the turn that it was to replace still stands.
    const replaces = (!last.response && this.#replaced.get(last.id)) || last.id;
    const { body } = await this.#submit({ text, files, data, replaces, force });
    if (body.code === "not-replaceable" && !force) {
      await this.refresh(); // the other reason is a turn that another client has added
      this.needsForce = this.turns.at(-1)?.id === last.id;
      if (this.needsForce) this.note = "Tools have run in this turn, and may run again.";
      redraw();
    }
  }

  /** Stops the active turn, or dismisses the open requests. */
  async stop() {
    const turn = this.active ?? this.turns.findLast(one => one.response);
    const url = `${this.url}/turns/${encodeURIComponent(turn.id)}`;
    let response = await request(`${url}?keep=true`, { method: "DELETE" });
    if (response.body.code === "not-implemented") response = await request(url, { method: "DELETE" });
    if (!response.ok && response.body.code !== "job-finished") this.note = `Not stopped: ${sentence(response.body.detail)}`;
    if (!this.active) await this.refresh();
    redraw();
  }
}

function turnsOf(history, failed) {
  // The job of a turn that was kept may have failed, before that or in a later retry. The history has its outcome.
  const turns = failed.filter(turn => !history.some(entry => entry.turn_id === turn.id)).map(turn => ({ ...turn }));
  for (let index = 0; index < history.length; index += 2) {
    const [input, response] = history.slice(index, index + 2);
    if (!response.cancelled) turns.push({ id: input.turn_id, input, response, finished: response.finished });
  }
  return turns.sort((one, other) => Date.parse(one.finished) - Date.parse(other.finished));
}

function addText(parts, { text, source }) {
  const last = parts.at(-1);
  if (last?.kind === "text" && last.source === source) last.text += text;
  else parts.push({ kind: "text", text, source });
}

function addTool(parts, members) {
  const call = parts.findLast(part => part.kind === "tool" && part.id === members.id && !part.hasEnded);
  if (call) Object.assign(call, members);
  else parts.push({ kind: "tool", ...members });
}
