// One conversation: its turns as the server has them, and the message that is being written.

import { RETRY_MS, newId, path, read, request, session } from "./api.js";
import { Draft } from "./draft.js";
import { History } from "./history.js";
import { fieldOf } from "./schema.js";
import { Steps } from "./steps.js";
import { forget } from "./storage.js";
import { Transcript } from "./transcript.js";
import { focusComposer, redraw, redrawFromEnd, sentence } from "./view.js";

const TOOLS_HAVE_RUN = "Tools have run in this turn, and may run again.";

/** By agent and worker. */
const forms = new Map();

export class Conversation {
  isLoaded = false;
  /** The id of its agent, which only dev reveals. */
  agent = null;
  /** For an agent that takes data instead of text, which only dev reveals: as `fieldOf`, with a `version`. */
  form = null;
  /** The loaded turns of the history, and then the `failed` one. */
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
  #history;
  /** The `statusOf` the latest document. */
  #status = null;
  /** The id of the failed turn about which `send` has asked. */
  #askedAbout = null;
  #steps = new Map();
  #onLoaded;
  #loaded = new Promise(resolve => (this.#onLoaded = resolve));

  constructor(name, id, changed) {
    this.name = name;
    this.id = id;
    this.changed = changed;
    this.url = path("conversations", name, id);
    this.#history = new History(this.url);
    this.#message = new Draft(`${this.url}/draft`);
    this.#edit = new Draft(`${this.url}/edit`);
    this.refresh();
  }

  close() {
    this.#isClosed = true;
    for (const turn of [...this.turns, this.active]) turn?.transcript?.events.close();
  }

  /** Called every second. An approver's decision, or a deadline, continues the conversation without this page. */
  tick() {
    if (this.#isStale) this.refresh();
    else if (this.requests.length && !this.active) this.#refreshIfChanged();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
  }

  /** Another client may have taken a turn. During the first load, a refresh would fetch the same turns again. */
  async catchUp() {
    if (!this.loadError) await this.#loaded;
    if (!this.active) this.refresh();
  }

  async #refreshIfChanged() {
    const stored = await read(`${this.url}?last=0`);
    if (!stored || statusOf(stored) !== this.#status) this.refresh();
  }

  get canSend() {
    return this.isLoaded && !this.isSending && !this.active && !this.requests.length;
  }

  /** An edit hides the new message, and leaves it as it is. */
  get draft() {
    return this.#edit.replaces ? this.#edit : this.#message;
  }

  get hasEarlierTurns() {
    return this.#history.hasEarlier;
  }

  /** The last turn, if it has failed: the document's `failed_turn`, with a `transcript` instead of a response. */
  get failed() {
    const last = this.turns.at(-1);
    return last && !last.response ? last : null;
  }

  /** Whether the draft waits for the user to keep or discard the failed turn. */
  get asksToKeep() {
    return this.canSend && !this.#edit.replaces && this.failed?.id === this.#askedAbout;
  }

  /** The latest finished turns. The active one hides what it replaces: a message, and the answers that followed it. */
  get shownTurns() {
    const { id, replaces } = this.active ?? {};
    const lacksRequests = this.hasEarlierTurns && this.turns[0]?.input.answers; // which tell what its answers mean
    const turns = this.turns.slice(lacksRequests ? 1 : 0).filter(turn => turn.id !== id);
    const replaced = turns.findIndex(turn => turn.id === replaces);
    if (replaced < 0) return turns;
    return turns.slice(0, Math.max(turns.findLastIndex((turn, index) => index <= replaced && !turn.input.answers), 0));
  }

  async showEarlier() {
    const problem = await this.#history.loadEarlier();
    this.note = problem ? `Not loaded: ${sentence(problem.detail)}` : "";
    this.#setTurns(this.failed);
    redrawFromEnd();
  }

  #setTurns(failed) {
    this.turns = failed ? [...this.#history.turns, failed] : this.#history.turns;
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
    const [{ ok, status, body: stored }, form] = await Promise.all([this.#history.fetchNewest(), formOf(this.name)]);
    const revealed = session.site.dev ? await read(path("dev", "agent", this.name, this.id)) : { agent: null };
    if (number !== this.#refreshes || this.#isClosed) return;
    this.loadError = ok ? "" : `The conversation can't be read: ${stored.detail}.`;
    if (!ok || !revealed) {
      this.#isStale = status !== 500; // each try would log the agent's exception again
      return redraw();
    }
    this.agent = revealed.agent;
    if (form !== undefined) this.form = form;
    const isUnanswered = !stored.active_turn && stored.history.at(-1)?.turn_id === this.#history.lastId;
    if (isUnanswered && !stored.requests.length && this.requests.some(isOverdue)) this.note = "The request has expired.";
    this.#history.update(stored);
    this.#setTurns(stored.failed_turn && this.#withTranscript(stored.failed_turn));
    this.requests = stored.requests;
    this.#status = statusOf(stored);
    this.isLoaded = true;
    this.#onLoaded();
    const steps = this.stepsOf(this.failed);
    if (!steps?.job?.last_error) steps?.load();
    // An open stream has the last parts to come, even if its turn has finished. Its end refreshes again.
    const isFollowing = this.active && this.active.transcript.events.readyState !== EventSource.CLOSED;
    if (!isFollowing) this.#follow(stored.active_turn);
    redraw();
  }

  /** Only its events tell what a failed turn has done. */
  #withTranscript(failed) {
    const known = [this.active, this.failed].find(turn => turn?.id === failed.id);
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
    this.stepsOf({ id })?.load(); // for its warnings
    await this.refresh();
    if (this.#isClosed) return;
    const isRolledBack = state !== "succeeded" && !this.turns.some(turn => turn.id === id);
    if (isRolledBack && state === "failed") this.note = sentence(error.detail); // a later turn follows it
    const draft = replaces ? this.#edit : this.#message;
    if (isRolledBack && !input.answers && draft.isEmpty) draft.load(input, this.form, replaces);
    this.changed();
  }

  async #submit(body) {
    // The server checks only finished tools, and only in the replaced turn, not in a failed attempt to replace it.
    const hasTools = this.failed?.has_finished_tools;
    if (body.replaces && !body.force && (hasTools || this.#hasCutOffTool)) {
      this.refused = true;
      this.note = hasTools ? TOOLS_HAVE_RUN : "A tool was cut off in this turn. It may have had its effect, and may run again.";
      redraw();
      return false;
    }
    // After a lost response, the same message has the same id, so that it runs once.
    const content = JSON.stringify(body);
    const id = this.#unsent?.content === content ? this.#unsent.id : newId();
    const response = await this.#change(this.#urlOf({ id }), { method: "PUT", body }, "Not sent");
    this.#unsent = response.status === 0 ? { id, content } : null;
    if (response.ok) this.#begin({ id, input: body, replaces: body.replaces });
    else if (response.body.code === "not-replaceable" && !body.force) await this.#offerForce(body.replaces);
    redraw();
    return response.ok;
  }

  /** A request during which nothing else can be sent. If it fails, the note begins with `failure`. */
  async #change(url, options, failure) {
    this.isSending = true;
    this.refused = false;
    this.note = "";
    redraw();
    const response = await request(url, options);
    this.isSending = false;
    if (!response.ok) this.note = `${failure}: ${sentence(response.body.detail)}`;
    return response;
  }

  /** The server has accepted this turn. */
  #begin(turn) {
    if (this.#isClosed) return;
    this.#refreshes++; // one that is under way doesn't know this turn
    this.requests = [];
    this.failed?.transcript.events.close();
    this.#setTurns(null);
    this.#follow(turn);
    redraw();
  }

  async #offerForce(replaces) {
    await this.refresh(); // the other reason is a turn that another client has added
    this.refused = this.#replaceable === replaces;
    if (this.refused) this.note = TOOLS_HAVE_RUN;
  }

  /**
   * Sends the draft, with the `data` that its form has. It stays a draft until the server has it.
   * After a failed turn with finished tools, this only asks, unless `keep` says what becomes of that turn.
   */
  async send(data, { force = false, keep } = {}) {
    if (!this.isLoaded) {
      // That lasts until the application runs again. A draft that has been edited meanwhile may be half written.
      const entered = this.draft.text;
      await this.#loaded;
      if (this.draft.text !== entered) return;
    }
    const { draft } = this;
    const { text, files } = this.form ? { text: "", files: [] } : draft;
    if (this.#isClosed || !this.canSend || !(text.trim() || files.length || data !== undefined)) return;
    if (this.failed?.has_finished_tools && !draft.replaces) {
      this.#askedAbout = keep === undefined ? this.failed.id : null;
      if (keep === undefined) return redraw();
      if (keep && !(await this.#keepFailed())) return;
    }
    // Otherwise the host may keep the failed turn by itself.
    const discarding = keep === false && this.failed ? { replaces: this.failed.id, force: true } : {};
    const replacing = draft.replaces ? { replaces: draft.replaces, force } : discarding;
    if (await this.#submit({ text, files, data, ...replacing })) draft.clear(text);
  }

  async #keepFailed() {
    const { ok } = await this.#change(`${this.#urlOf(this.failed)}?keep=true`, { method: "DELETE" }, "Not kept");
    await this.refresh();
    return ok;
  }

  /** Continues the failed turn. Its finished tools don't run again. */
  async retry() {
    if (!this.canSend) return;
    const { id, input, replaces } = this.failed;
    const { ok } = await this.#change(`${this.#urlOf({ id })}/retry`, { method: "POST" }, "Not retried");
    if (ok) this.#begin({ id, input, replaces });
    else await this.refresh();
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
    const turn = this.active ?? this.turns.findLast(finished => finished.response);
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

const isOverdue = ({ expires }) => Date.parse(expires) <= Date.now();

/** Whatever happens to a conversation that waits for answers changes this. */
const statusOf = stored => JSON.stringify([stored.requests, stored.active_turn?.id, stored.failed_turn?.id]);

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
