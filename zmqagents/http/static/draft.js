// A message that the server has not accepted yet. It is stored, so it survives a reload and a reconnection.

import { newId } from "./api.js";
import { forget, recall, remember } from "./storage.js";
import { redraw } from "./view.js";

const EMPTY = {
  text: "",
  files: [],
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

export class Draft {
  #key;

  constructor(key) {
    this.#key = key;
    Object.assign(this, EMPTY, recall(key), { files: recall(`${key} files`) ?? [], version: newId() });
  }

  get isEmpty() {
    return !this.text && !this.files.length && !this.json && !Object.values(this.fields).some(Boolean);
  }

  change(members) {
    Object.assign(this, members);
    const { files, version, ...typed } = this;
    if (this.isEmpty && !this.replaces) {
      forget(key => key === this.#key || key === `${this.#key} files`);
    } else {
      remember(this.#key, typed);
      if (members.files) remember(`${this.#key} files`, files); // too large to store with each key that is pressed
    }
    redraw();
  }

  /** Starts over with these members. The new `version` gives the form new fields. */
  reset(members = {}) {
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
    this.reset({ text, files: [...this.files, ...other.files], fields, json, hasJson });
    other.reset();
  }

  /** The server has accepted this text. What was typed while it was under way stays. */
  clear(sent) {
    const text = this.text.startsWith(sent) ? this.text.slice(sent.length) : this.text;
    this.reset({ text: this.replaces ? "" : text, hasJson: this.hasJson });
  }
}
