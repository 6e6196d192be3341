// One conversation: its turns as the server has them, and the message that is being written.

import { Answers } from "./answers.js";
import { RETRY_MS, path, read, request, session } from "./api.js";
import { Changes } from "./changes.js";
import { Draft } from "./draft.js";
import { DroppedMessages } from "./dropped.js";
import { hasCutOffTool, startOfExchange } from "./exchanges.js";
import { History } from "./history.js";
import { Outbox, mayHaveArrived } from "./outbox.js";
import { fieldOf } from "./schema.js";
import { Steps } from "./steps.js";
import { forget } from "./storage.js";
import { Transcript } from "./transcript.js";
import { focusComposer, redraw, redrawFromEnd, sentence } from "./view.js";

const TOOLS_HAVE_RUN = "Tools have run since this message, and may run again.";
const TOOL_WAS_CUT_OFF = "A tool was cut off since this message. It may have had its effect, and may run again.";
/** By the problem's code. The server's own texts are for programmers. */
const CONFLICTS = {
  "not-replaceable": "The conversation has changed meanwhile, so nothing was replaced.",
  "input-required": "The message was not sent, because a request needs an answer first.",
  "invalid-answer": "The answer was not applied: the request has changed or closed, or an earlier answer has had its effect and must be repeated.",
};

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
  /** The ids of the requests to which an earlier answer may have had an effect. */
  begunRequests = [];
  note = "";
  loadError = "";
  isSending = false;
  isDismissing = false;
  /** The body of a regeneration or an edit that needs `force`, about which the user is being asked. */
  refused = null;

  #message;
  #edit;
  /** The active turn, or else the last one that was active on this page. */
  #followed = null;
  #refreshes = 0;
  /** The latest refresh, unless a new turn has made it obsolete. */
  #refreshing = null;
  #isClosed = false;
  #isStale = false;
  #outbox;
  /** The request whose failure the note reports: {note, isDone}. It may have arrived all the same. */
  #unconfirmed = null;
  #dropped;
  #history;
  #changes;
  /** The ids of the messages that can be replaced. The server omits them if that is only the last. */
  #replaceable = [];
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
    this.answers = new Answers(`${this.url}/answers`);
    this.#dropped = new DroppedMessages(`${this.url}/dropped`);
    this.#outbox = new Outbox(`${this.url}/sent`);
    this.#message = new Draft(`${this.url}/draft`);
    this.#edit = new Draft(`${this.url}/edit`);
    this.refresh();
    this.#changes = new Changes(this.url, () => Promise.all([this.catchUp(), changed()]));
  }

  close() {
    this.#isClosed = true;
    this.#changes.close();
    for (const turn of [...this.turns, this.active]) turn?.transcript?.events.close();
  }

  /** Called every second. */
  tick() {
    if (this.#isStale) this.refresh();
    if (this.stepsOf(this.active)?.isOpen) this.stepsOf(this.active).load();
  }

  /** Whether the server reports its changes to this page. */
  get isWatched() {
    return this.#changes.isOpen;
  }

  /** The conversation may have changed. During the first load, a refresh would fetch the same turns again. */
  async catchUp() {
    if (!this.loadError) await this.#loaded;
    this.refresh();
  }

  get canSend() {
    return this.isLoaded && !this.isSending && !this.isDismissing && !this.active && !this.#awaitsAnswer;
  }

  /** Requests with a binding answer stay open, but only for a retry. A message closes them instead. */
  get #awaitsAnswer() {
    return this.requests.length > 0 && !this.isAnswerBinding;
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

  /** Why the host has refused the failed turn, which was queued behind another. It would refuse a retry too. */
  get conflict() {
    const problem = this.failed?.transcript.error;
    return problem?.needs_force ? TOOLS_HAVE_RUN : CONFLICTS[problem?.code];
  }

  /** If the failed turn has answers, they must be the user's own. An approver has to decide again instead. */
  get isRetriable() {
    if (!this.failed || this.conflict) return false;
    const { answers } = this.failed.input;
    if (!answers) return !this.requests.length;
    return Object.keys(answers).every(id => this.requests.some(asked => asked.id === id && !asked.approvers));
  }

  /** Whether the user's answers may have had an effect in the failed turn, so that the page asks for no others. */
  get isAnswerBinding() {
    return this.requests.length > 0 && this.isRetriable && this.failed.has_finished_tools;
  }

  /** Whether the draft waits for the user to keep or discard the failed turn. */
  get asksToKeep() {
    return this.canSend && !this.#edit.replaces && this.failed?.id === this.#askedAbout;
  }

  /** The latest turns but the active one. An edit that runs or has failed hides what it replaces. */
  get shownTurns() {
    const edit = this.active ?? (this.conflict ? null : this.failed);
    const replaced = this.#turnsFrom(edit?.replaces);
    const lacksRequests = this.hasEarlierTurns && this.turns[0]?.input.answers; // which tell what its answers mean
    const isShown = turn => turn.id !== this.active?.id && (turn === edit || !replaced.includes(turn));
    return this.turns.slice(lacksRequests ? 1 : 0).filter(isShown);
  }

  /** The failed messages that have followed this turn, or with null, that have preceded the first. */
  droppedAfter(id) {
    return this.#dropped.after(id).filter(message => !this.#has(message.id));
  }

  #has(id) {
    return [...this.turns, this.active].some(turn => turn?.id === id);
  }

  /** The turns that the edit which is being written would replace. */
  get editedTurns() {
    return this.#turnsFrom(this.#edit.replaces);
  }

  /** The message that this turn has or answers, and all turns after it. */
  #turnsFrom(id) {
    const index = this.turns.findIndex(turn => turn.id === id);
    return index < 0 ? [] : this.turns.slice(startOfExchange(this.turns, index));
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

  /** Resolves once the page has what the server had at the time of the call, or has failed to get it. */
  refresh() {
    return (this.#refreshing = this.#load());
  }

  async #load() {
    const number = ++this.#refreshes;
    this.#isStale = false;
    const [{ ok, status, body: stored }, form] = await Promise.all([this.#history.fetchNewest(), formOf(this.name)]);
    const revealed = session.site.dev ? await read(path("dev", "agent", this.name, this.id)) : { agent: null };
    if (number !== this.#refreshes) return this.#refreshing;
    if (this.#isClosed) return;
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
    this.begunRequests = stored.begun_requests ?? [];
    this.answers.retain(this.requests);
    this.#noteDropped();
    this.#replaceable = stored.replaceable ?? [];
    this.isLoaded = true;
    this.#onLoaded();
    const steps = this.stepsOf(this.failed);
    if (!steps?.job?.last_error) steps?.load();
    // An open stream has the last parts to come, even if its turn has finished. Its end refreshes again.
    const isFollowing = this.active && this.active.transcript.events.readyState !== EventSource.CLOSED;
    if (!isFollowing) this.#follow(stored.active_turn);
    this.#confirm();
    redraw();
  }

  /** A failed message in which no tool has begun is rolled back by the next one, from whichever tab that comes. */
  #noteDropped() {
    const { failed } = this;
    this.#dropped.remove(this.#history.turns.map(turn => turn.id)); // a retry has succeeded
    if (!failed || failed.has_finished_tools || failed.input.answers || failed.input.notice) return;
    this.#dropped.add(failed, this.#history.turns.at(-1)?.id ?? null);
  }

  /** Catches up with a request that has arrived, although its response was lost or the page was reloaded first. */
  #confirm() {
    if (this.isSending) return; // its response is yet to come
    if (this.#unconfirmed?.isDone()) {
      if (this.note === this.#unconfirmed.note) this.note = "";
      this.#unconfirmed = null;
    }
    const sent = this.#outbox.entry;
    if (!sent || !this.#has(sent.id)) return;
    if (sent.draft === this.draft.summary) this.draft.clear(this.draft.text, this.draft.files);
    this.#accepted(sent.replaced);
  }

  #accepted(replaced) {
    this.#outbox.clear();
    this.answers.clear();
    this.#dropped.remove(replaced);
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
    const isConflict = state === "failed" && error.code in CONFLICTS;
    if (isRolledBack && state === "failed") this.note = CONFLICTS[error.code] ?? sentence(error.detail); // a later turn follows it
    const draft = replaces ? this.#edit : this.#message;
    if ((isRolledBack || isConflict) && !input.answers && !input.notice && draft.isEmpty) {
      draft.load(input, this.form, replaces && { replaces, through: this.#lastId });
      this.#dropped.remove([id]);
      if (isConflict) this.#explain(error, { replaces });
    }
    this.changed();
  }

  async #submit(body, draft = null) {
    // The server checks only the replaced turns, not a failed attempt to replace them. A host of the previous release
    // also ignores a tool that was cut off.
    const hasTools = this.failed?.has_finished_tools;
    if (body.replaces && !body.force && (hasTools || this.#turnsFrom(body.replaces).some(hasCutOffTool))) {
      this.refused = body;
      this.note = hasTools ? TOOLS_HAVE_RUN : TOOL_WAS_CUT_OFF;
      redraw();
      return false;
    }
    const replaced = body.replaces ? [body.replaces, body.through] : [];
    const id = this.#outbox.add(body, { replaced, draft: draft?.summary });
    const response = await this.#change(this.#urlOf({ id }), { method: "PUT", body }, "Not sent", () => this.#has(id));
    if (!mayHaveArrived(response)) this.#outbox.clear();
    if (response.ok) {
      this.#accepted(replaced);
      this.#begin({ id, input: body, replaces: body.replaces });
    } else if (response.body.code in CONFLICTS) {
      this.#explain(response.body, body);
    }
    redraw();
    return response.ok;
  }

  /** A request during which nothing else can be sent. If it fails, the note begins with `failure`. */
  async #change(url, options, failure, isDone) {
    this.isSending = true;
    this.refused = null;
    this.note = "";
    redraw();
    const response = await request(url, options);
    if (response.status === 409) await this.refresh(); // this page is out of date
    this.isSending = false;
    if (!response.ok) this.#report(response, failure, isDone);
    return response;
  }

  /** The note stays until `isDone` shows that the request has had its effect after all. */
  #report(response, failure, isDone) {
    this.note = `${failure}: ${sentence(response.body.detail)}`;
    if (!mayHaveArrived(response)) return;
    this.#unconfirmed = { note: this.note, isDone };
    this.#isStale = true;
  }

  /** The server has accepted this turn. */
  #begin(turn) {
    if (this.#isClosed) return;
    this.#refreshes++; // one that is under way doesn't know this turn
    this.#refreshing = null;
    this.requests = [];
    this.failed?.transcript.events.close();
    this.#setTurns(null);
    this.#follow(turn);
    if (!this.turns.length) this.changed(); // its first turn lists the conversation
    redraw();
  }

  /** Says why the server has refused a turn, and leaves the user a way on. The page has been refreshed since. */
  #explain({ code, needs_force: needsForce }, body) {
    this.refused = needsForce ? body : null;
    this.note = needsForce ? TOOLS_HAVE_RUN : CONFLICTS[code];
    if (needsForce || code !== "not-replaceable") return;
    // Without a new turn, the reason is that the host no longer has the state before the message.
    const mayWorkNow = body.through !== this.#lastId;
    if (!this.#edit.replaces) {
      if (!mayWorkNow) this.note = "That response can no longer be regenerated.";
    } else if (mayWorkNow && this.#isReplaceable(this.editedTurns[0])) {
      this.#edit.change({ through: this.#lastId });
      this.note += " Send again to replace the new messages too.";
    } else {
      this.#message.take(this.#edit);
      this.note = "That message can no longer be edited. You can send your text as a new one.";
    }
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
    if (this.#isClosed || !(text.trim() || files.length || data !== undefined)) return;
    if (this.#awaitsAnswer && !this.active) this.note = CONFLICTS["input-required"];
    if (!this.canSend) return redraw();
    if (this.failed?.has_finished_tools && !draft.replaces) {
      if (this.isAnswerBinding && this.failed.can_keep) keep = true; // a dismissal can't discard its tools
      this.#askedAbout = keep === undefined ? this.failed.id : null;
      if (keep === undefined) return redraw();
      if (this.isAnswerBinding) await this.stop();
      else if (keep && !(await this.#keepFailed())) return;
      if (this.requests.length) return; // the dismissal has failed, or another tab was faster
    }
    // Otherwise the host may keep the failed turn by itself.
    const discarding = keep === false && this.failed ? { replaces: this.failed.id, through: this.failed.id, force: true } : {};
    const replacing = draft.replaces ? { replaces: draft.replaces, through: draft.through, force } : discarding;
    if (await this.#submit({ text, files, data, ...replacing }, draft)) draft.clear(text, files);
  }

  async #keepFailed() {
    const { ok } = await this.#change(`${this.#urlOf(this.failed)}?keep=true`, { method: "DELETE" }, "Not kept", () => !this.failed);
    await this.refresh();
    return ok;
  }

  /** Continues the failed turn. Its finished tools don't run again. */
  async retry() {
    if (this.isSending || this.active) return;
    const { id, input, replaces } = this.failed;
    if (input.answers) return this.#submit({ answers: input.answers }); // the same answers continue it
    const { ok, status } = await this.#change(`${this.#urlOf({ id })}/retry`, { method: "POST" }, "Not retried", () => !this.failed);
    if (ok) this.#begin({ id, input, replaces });
    else if (status === 409) this.note = "Not retried: The conversation has changed meanwhile.";
    redraw();
  }

  async answer(id, value) {
    if (this.isSending) return;
    const answers = this.answers.add(id, value, this.requests.filter(asked => !asked.approvers));
    if (answers && !(await this.#submit({ answers }))) this.answers.withdraw(id); // its card sends them again
    redraw();
  }

  changeAnswer(id) {
    this.answers.withdraw(id);
    redraw();
  }

  /** Whether this turn has a message that can be edited or sent again now. */
  canRepeat(turn) {
    return this.canSend && !this.requests.length && !this.#edit.replaces && this.#isReplaceable(turn);
  }

  /** The message that this turn is the end of the response to, if that can be regenerated. */
  regeneratedBy(turn) {
    const index = this.turns.indexOf(turn);
    const message = this.turns[startOfExchange(this.turns, index)];
    return !this.turns[index + 1]?.input.answers && this.canRepeat(message) ? message : null;
  }

  /** A notice is not the user's, and a truncated message has lost its contents. */
  #isReplaceable(turn) {
    if (!turn || turn.input.answers || turn.input.notice || turn.input.truncated) return false;
    if (turn === this.failed) return !this.conflict;
    return this.#replaceable.includes(turn.id) || turn === this.#turnsFrom(this.#history.lastId)[0];
  }

  /** The last turn that this page knows of, also if that was rolled back. */
  get #lastId() {
    return this.failed?.id ?? this.#history.lastId;
  }

  /** A failed edit has changed nothing, so the next attempt replaces the same turn. */
  #replacing(message) {
    return { replaces: message.replaces ?? message.id, through: this.#lastId };
  }

  async regenerate(message) {
    const { text, files, data } = message.input;
    await this.#submit({ text, files, data, ...this.#replacing(message) });
  }

  /** It still names the last turn that the user had seen when they first asked. */
  async regenerateAnyway() {
    await this.#submit({ ...this.refused, force: true });
  }

  edit(message) {
    this.refused = null;
    this.note = "";
    this.#edit.load(message.input, this.form, this.#replacing(message));
    queueMicrotask(focusComposer);
  }

  cancelEdit() {
    this.refused = null;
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
    this.note = "";
    redraw();
    let response = await request(`${url}?keep=true`, { method: "DELETE" });
    if (response.body.code === "not-implemented") response = await request(url, { method: "DELETE" });
    if (!response.ok && response.body.code !== "job-finished") this.#report(response, "Not stopped", () => !this.active && !this.requests.length);
    if (!this.active) await this.refresh();
    this.isDismissing = false;
    redraw();
  }
}

const isOverdue = ({ expires }) => Date.parse(expires) <= Date.now();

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
