// The modal dialog in which an action is read and confirmed.
//
// A touch screen may report a double tap as two single clicks, which clicks.js lets through. So for a moment after its
// fields appear, the dialog can't be confirmed, and a pointer can't tick a box in it or close it.

import { html, render } from "./vendor/lit-html.js";
import { DOUBLE_CLICK_MS } from "./clicks.js";
import { problem } from "./widgets.js";

export class ActionDialog {
  #element = document.body.appendChild(document.createElement("dialog"));
  #state = { fields: "", isComplete: false, isFresh: true, isSending: false, refusal: "" };
  #timer;

  /** `onConfirm(form)` gets the form's data, and ends with `close` or `refuse`. */
  constructor(title, onConfirm) {
    Object.assign(this, { title, onConfirm });
    this.#element.ariaLabel = title;
    this.#element.addEventListener("close", () => this.#element.remove());
  }

  get isOpen() {
    return this.#element.open;
  }

  /** Opens the dialog, or replaces its fields. It can be confirmed only if they are complete. */
  show(fields, { isComplete }) {
    const isFirst = this.#timer === undefined;
    this.#update({ fields, isComplete, isFresh: true });
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#update({ isFresh: false }), DOUBLE_CLICK_MS);
    if (isFirst) this.#element.showModal(); // a preview that arrives late must not reopen it
  }

  refuse(refusal) {
    this.#update({ isSending: false, refusal });
  }

  close() {
    this.#element.close();
  }

  #submit(event) {
    event.preventDefault();
    this.#update({ isSending: true, refusal: "" });
    this.onConfirm(new FormData(event.target));
  }

  #update(changes) {
    const { fields, isComplete, isFresh, isSending, refusal } = Object.assign(this.#state, changes);
    render(html`<form .style=${isFresh ? "pointer-events:none" : ""} @submit=${(event) => this.#submit(event)}><h2>${this.title}</h2>${fields}${problem(refusal)}
      <footer><button type="button" @click=${() => this.close()}>Close</button>
        <button class="primary" ?disabled=${!isComplete || isFresh || isSending}>${this.title}</button></footer></form>`, this.#element);
  }
}
