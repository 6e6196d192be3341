// One conversation: its turns as the server has them, and the message that is being written.

import { RETRY_MS, newId, path, read, request, session } from "./api.js";
import { Draft } from "./draft.js";
import { fieldOf } from "./schema.js";
import { Steps } from "./steps.js";
import { forget } from "./storage.js";
import { Transcript } from "./transcript.js";
import { focusComposer, redraw, sentence } from "./view.js";

const PAGE_TURNS = 30; // drawing all of a long conversation would delay its opening

/** By agent and worker. */
const forms = new Map();

export class Conversation {
  isLoaded = false;
  /** The id of its agent, which only dev reveals. */
  agent = null;
  /** For an agent that takes data instead of text, which only dev reveals: as `fieldOf`, with a `version`. */
  form = null;
  /** Finished turns: {id, input, finished, response}. One that has failed has `replaces` and `transcript`, and no response. */
  turns = [];
  requests = [];
  /** The unfinished turn: {id, input, replaces, transcript}. */
  active = null;
  /** The answers so far, by request id. They are sent together. */
  answers = {};
  note = "";
  loadError = "";
  isSending = false;
  isDismissing = false;
  /** Whether a regeneration or an edit was refused, as it is if tools have run in the turn. */
  refused = false;

  #message;
  #edit;
  /** The active turn, or else the last one that was active on this page. */
  #followed = null;
  #refreshes = 0;
  #isClosed = false;
  #isStale = false;
  #unsent = null;
  #shownCount = PAGE_TURNS;
  #steps = new Map();
  #onLoaded;
  #loaded = new Promise(resolve => (this.#onLoaded = resolve));

  constructor(name, id, changed) {
    this.name = name;
    this.id = id;
    this.changed = changed;
    this.url = path("conversations", name, id);
    this.#message = new Draft(`${this.url}/draft`);
    this.#edit = new Draft(`${this.url}/edit`);
    this.refresh();
  }

  close() {
    this.#isClosed = true;
    for (const turn of [...this.turns, this.active]) turn?.transcript?.events.close();
  }

  /** Called every second. An approver's decision continues the conversation without this page. */
  tick() {
    if (this.#isStale || (this.requests.length && !this.active)) this.refresh();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
  }

  get canSend() {
    return this.isLoaded && !this.isSending && !this.active && !this.requests.length;
  }

  /** An edit hides the new message, and leaves it as it is. */
  get draft() {
    return this.#edit.replaces ? this.#edit : this.#message;
  }

  get hasEarlierTurns() {
    return this.turns.length > this.#shownCount;
  }

  /** The latest finished turns. The active one hides what it replaces: a message, and the answers that followed it. */
  get shownTurns() {
    const { id, replaces } = this.active ?? {};
    const turns = this.turns.slice(-this.#shownCount).filter(turn => turn.id !== id);
    const replaced = turns.findIndex(turn => turn.id === replaces);
    if (replaced < 0) return turns;
    return turns.slice(0, Math.max(turns.findLastIndex((turn, index) => index <= replaced && !turn.input.answers), 0));
  }

  showEarlier() {
    this.#shownCount += PAGE_TURNS;
    redraw();
  }

  stepsOf(turn) {
    if (!turn || !this.agent) return null;
    if (!this.#steps.has(turn.id)) this.#steps.set(turn.id, new Steps(this.agent, turn.id));
    return this.#steps.get(turn.id);
  }

  /** Only events carry it. It stays after its turn has ended, until a later turn or a rollback may have changed it. */
  sharedStateOf(turn) {
    const isCurrent = this.active ? turn === this.active : turn === this.turns.at(-1) && turn.response;
    return isCurrent && turn.id === this.#followed?.id ? this.#followed.transcript.sharedState : null;
  }

  async refresh() {
    const number = ++this.#refreshes;
    this.#isStale = false;
    const [{ ok, status, body: stored }, form] = await Promise.all([request(this.url), formOf(this.name)]);
    const failed = session.site.dev ? await read(path("dev", "failed", this.name, this.id)) : { turns: [] };
    if (number !== this.#refreshes || this.#isClosed) return;
    this.loadError = ok ? "" : `The conversation can't be read: ${stored.detail}.`;
    if (!ok || !failed) {
      this.#isStale = status !== 500; // each try would log the agent's exception again
      return redraw();
    }
    this.agent = failed.agent;
    if (form !== undefined) this.form = form;
    this.turns = turnsOf(stored.history, failed.turns).map(turn => (turn.response ? turn : this.#withTranscript(turn)));
    this.requests = stored.requests;
    this.isLoaded = true;
    this.#onLoaded();
    for (const turn of failed.turns) {
      if (!this.stepsOf(turn).job?.last_error) this.stepsOf(turn).load();
    }
    // An open stream has the last parts to come, even if its turn has finished. Its end refreshes again.
    const isFollowing = this.active && this.active.transcript.events.readyState !== EventSource.CLOSED;
    if (!isFollowing) this.#follow(stored.active_turn);
    redraw();
  }

  /** Only its events tell what a failed turn has done. If it is retried and fails again, it has new ones. */
  #withTranscript(failed) {
    const isSameRun = turn => turn.id === failed.id && turn.finished === failed.finished;
    const known = this.active?.id === failed.id ? this.active : this.turns.find(isSameRun);
    return { ...failed, transcript: known?.transcript ?? new Transcript(this.#urlOf(failed)) };
  }

  #follow(turn) {
    this.active?.transcript.events.close();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
    this.active = null;
    if (!turn) return;
    const transcript = new Transcript(this.#urlOf(turn), {
      done: outcome => this.#finish(turn, outcome),
      lost: () => setTimeout(() => this.refresh(), RETRY_MS),
    });
    this.active = this.#followed = { ...turn, transcript };
  }

  #urlOf(turn) {
    return `${this.url}/turns/${encodeURIComponent(turn.id)}`;
  }

  async #finish({ id, input, replaces }, { state, error }) {
    if (state === "cancelled") this.note = "Stopped.";
    if (state === "failed" && !session.site.dev) this.note = sentence(error.detail);
    this.stepsOf({ id })?.load(); // for its warnings
    await this.refresh();
    if (this.#isClosed) return;
    const isRolledBack = state !== "succeeded" && !this.turns.some(turn => turn.id === id);
    const draft = replaces ? this.#edit : this.#message;
    if (isRolledBack && !input.answers && draft.isEmpty) draft.load(input, this.form, replaces);
    this.changed();
  }

  async #submit(body) {
    if (body.replaces && !body.force && this.#hasCutOffTool) {
      // The server knows only of finished tools. The new turn has another idempotency key.
      this.refused = true;
      this.note = "A tool was cut off in this turn. It may have had its effect, and may run again.";
      redraw();
      return false;
    }
    // After a lost response, the same message has the same id, so that it runs once.
    const content = JSON.stringify(body);
    const id = this.#unsent?.content === content ? this.#unsent.id : newId();
    this.isSending = true;
    this.refused = false;
    this.note = "";
    redraw();
    const response = await request(this.#urlOf({ id }), { method: "PUT", body });
    this.#unsent = response.status === 0 ? { id, content } : null;
    this.isSending = false;
    if (response.ok && !this.#isClosed) {
      this.#refreshes++; // one that is under way doesn't know this turn
      this.requests = [];
      this.#follow({ id, input: body, replaces: body.replaces });
    } else if (!response.ok) {
      this.note = `Not sent: ${sentence(response.body.detail)}`;
      if (response.body.code === "not-replaceable" && !body.force) await this.#offerForce(body.replaces);
    }
    redraw();
    return response.ok;
  }

  async #offerForce(replaces) {
    await this.refresh(); // the other reason is a turn that another client has added
    this.refused = this.#replaceable === replaces;
    if (this.refused) this.note = "Tools have run in this turn, and may run again.";
  }

  /** Sends the draft, with the `data` that its form has. It stays a draft until the server has it. */
  async send(data, { force = false } = {}) {
    if (!this.isLoaded) {
      // That lasts until the application runs again. A draft that has been edited meanwhile may be half written.
      const entered = this.draft.text;
      await this.#loaded;
      if (this.draft.text !== entered) return;
    }
    const { draft } = this;
    const { text, files } = this.form ? { text: "", files: [] } : draft;
    if (this.#isClosed || !this.canSend || !(text.trim() || files.length || data !== undefined)) return;
    const replacing = draft.replaces ? { replaces: draft.replaces, force } : {};
    if (await this.#submit({ text, files, data, ...replacing })) draft.clear(text);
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

  /** The message that can be sent again or edited: the latest one, unless the history has dropped its contents. */
  get repeatable() {
    const last = this.turns.at(-1);
    if (!this.canSend || this.#edit.replaces || !last || (!last.response && last.input.answers)) return null;
    const message = last.response ? this.turns.findLast(turn => turn.response && !turn.input.answers) : last;
    return message?.input.truncated ? null : message;
  }

  get #replaceable() {
    const last = this.turns.at(-1);
    return last?.replaces ?? last?.id;
  }

  /** In the last message's turn, or in the answers that followed it. */
  get #hasCutOffTool() {
    const last = this.turns.at(-1);
    const isDismissal = last?.input.answers && !Object.keys(last.input.answers).length; // its calls have only asked
    if (!last?.response?.stopped || isDismissal) return false;
    const exchange = this.turns.slice(Math.max(this.turns.findLastIndex(turn => !turn.input.answers), 0));
    const calls = exchange.flatMap(partsOf).filter(part => part.kind === "tool");
    return calls.some(call => !calls.some(other => other.id === call.id && other.has_result));
  }

  async regenerate({ force = false } = {}) {
    if (!this.repeatable) return;
    const { text, files, data } = this.repeatable.input;
    await this.#submit({ text, files, data, replaces: this.#replaceable, force });
  }

  edit() {
    this.refused = false;
    this.note = "";
    this.#edit.load(this.repeatable.input, this.form, this.#replaceable);
    queueMicrotask(focusComposer);
  }

  cancelEdit() {
    this.refused = false;
    this.note = "";
    this.#edit.reset();
  }

  /** Resolves to whether it is gone, from the server and from this browser. */
  async delete() {
    const { ok, body } = await request(this.url, { method: "DELETE" });
    if (ok) {
      this.close();
      forget(key => key.includes(`${this.url}/`));
    } else {
      this.note = `Not deleted: ${sentence(body.detail)}`;
    }
    redraw();
    return ok;
  }

  /** Stops the active turn, or dismisses the open requests. */
  async stop() {
    const turn = this.active ?? this.turns.findLast(one => one.response);
    const url = this.#urlOf(turn);
    this.isDismissing = !this.active;
    redraw();
    let response = await request(`${url}?keep=true`, { method: "DELETE" });
    if (response.body.code === "not-implemented") response = await request(url, { method: "DELETE" });
    if (!response.ok && response.body.code !== "job-finished") this.note = `Not stopped: ${sentence(response.body.detail)}`;
    if (!this.active) await this.refresh();
    this.isDismissing = false;
    redraw();
  }
}

export const partsOf = turn => turn.response?.messages ?? turn.transcript.parts;

function turnsOf(history, failed) {
  // The job of a turn that was kept may have failed, before that or in a later retry. The history has its outcome.
  const turns = failed.filter(turn => !history.some(entry => entry.turn_id === turn.id));
  for (let index = 0; index < history.length; index += 2) {
    const [input, response] = history.slice(index, index + 2);
    if (!response.cancelled) turns.push({ id: input.turn_id, input, response, finished: response.finished });
  }
  return turns.sort((one, other) => Date.parse(one.finished) - Date.parse(other.finished));
}

/** Null for an agent that takes text; undefined if the worker can't be asked. */
async function formOf(name) {
  if (!session.site.dev) return null;
  const key = `${name} ${session.site.dev.starts}`;
  if (!forms.has(key)) forms.set(key, read(path("dev", "input", name)));
  const described = await forms.get(key);
  if (!described) {
    forms.delete(key);
    return undefined;
  }
  const { schema } = described;
  return schema && { ...fieldOf(schema, schema), version: JSON.stringify(schema) };
}
