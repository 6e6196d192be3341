// A message that the server has not accepted yet. It is stored, so it survives a reload and a reconnection.

import { newId } from "./api.js";
import { forget, recall, recallFile, remember, rememberFile } from "./storage.js";
import { redraw } from "./view.js";

const EMPTY = {
  text: "",
  files: [],
  /** The names of the files that the browser has not kept through a reload. */
  lostFiles: [],
  /** Whether it has not kept what was typed. */
  isTextLost: false,
  /** What is typed in the form for its data, by the fields' names. */
  fields: {},
  /** Its data as JSON, which counts if `hasJson`. */
  json: "",
  hasJson: false,
  /** For an edit, the id of the turn. */
  replaces: undefined,
  /** For an edit, the id of the last turn that its author has seen. */
  through: undefined,
};

const nameOf = file => file.name ?? file.media_type;

export class Draft {
  #key;
  /** Where each file is stored. They are too large to store with each key that is pressed. */
  #fileKeys = new WeakMap();
  /** The stored files that are still being read: {key, name}. */
  #restoring;

  constructor(key) {
    this.#key = key;
    Object.assign(this, EMPTY, recall(key), { version: newId() });
    this.#restoring = recall(`${key} files`) ?? [];
    if (this.isRestoring) this.#restore(this.#restoring);
  }

  async #restore(listed) {
    // Up to 0.13, the list had the files themselves.
    const files = await Promise.all(listed.map(entry => (entry.key ? recallFile(entry.key) : entry)));
    if (this.#restoring !== listed) return; // it was reset meanwhile
    this.#restoring = [];
    const lostFiles = [...this.lostFiles];
    for (const [index, { key, name }] of listed.entries()) {
      if (!files[index]) lostFiles.push(name);
      else if (key) this.#fileKeys.set(files[index], key);
    }
    this.change({ files: [...files.filter(Boolean), ...this.files], lostFiles });
  }

  /** Whether it still lacks some of its files, so that it must not be sent. */
  get isRestoring() {
    return this.#restoring.length > 0;
  }

  /** Sorted, and with those that are being read or are lost, so that a reload doesn't change it. */
  get fileNames() {
    return [...[...this.#restoring, ...this.files].map(nameOf), ...this.lostFiles].sort();
  }

  /** A text that changes with each edit. */
  get summary() {
    return JSON.stringify([this.text, this.json, this.fields, this.fileNames, this.replaces]);
  }

  get isEmpty() {
    return !this.text && !this.fileNames.length && !this.json && !Object.values(this.fields).some(Boolean);
  }

  change(members) {
    Object.assign(this, members);
    const { files, version, ...typed } = this;
    if (this.isEmpty && !this.replaces) {
      forget(key => key === this.#key || key.startsWith(`${this.#key} file`));
      this.#fileKeys = new WeakMap();
    } else {
      const isStored = remember(this.#key, typed);
      if (!isStored) remember(this.#key, { ...typed, text: "", fields: {}, json: "", isTextLost: true });
      if (members.files) this.#storeFiles();
    }
    redraw();
  }

  /** The list is stored apart from the contents, so it can name a file that the browser has dropped. */
  #storeFiles() {
    const known = this.files.filter(file => this.#fileKeys.has(file));
    const kept = new Set([...this.#restoring.map(({ key }) => key), ...known.map(file => this.#fileKeys.get(file))]);
    forget(key => key.startsWith(`${this.#key} file`) && !kept.has(key));
    const keys = this.files.map(file => this.#fileKeys.get(file) ?? rememberFile(this.#key, file));
    this.#fileKeys = new WeakMap(this.files.map((file, index) => [file, keys[index]]));
    const listed = this.files.map((file, index) => ({ key: keys[index], name: nameOf(file) }));
    remember(`${this.#key} files`, [...this.#restoring, ...listed]);
  }

  /** Starts over with these members. The new `version` gives the form new fields. */
  reset(members = {}) {
    this.#restoring = [];
    this.change({ ...EMPTY, ...members, version: newId() });
  }

  /** Takes an earlier message. Data that doesn't fit the `form`, if there is one, is edited as JSON. */
  load({ text = "", files = [], data = null }, form, { replaces, through } = {}) {
    const fields = data === null ? {} : form?.textsOf(data);
    const asJson = { json: JSON.stringify(data, null, 2), hasJson: true };
    this.reset({ text, files, replaces, through, ...(fields ? { fields } : asJson) });
  }

  /** Moves what the other draft has into this one, after its own text and files. */
  take(other) {
    const { fields, json, hasJson } = other.json || Object.keys(other.fields).length ? other : this;
    const text = [this.text, other.text].filter(Boolean).join("\n\n");
    const lostFiles = [...this.lostFiles, ...other.lostFiles];
    this.reset({ text, files: [...this.files, ...other.files], lostFiles, fields, json, hasJson });
    other.reset();
  }

  /** The server has accepted this text and these files. What was added while they were under way stays. */
  clear(sent, sentFiles) {
    const text = this.text.startsWith(sent) ? this.text.slice(sent.length) : this.text;
    const files = this.files.filter(file => !sentFiles.includes(file));
    this.reset({ ...(this.replaces ? {} : { text, files }), hasJson: this.hasJson });
  }
}
