// A job's steps, warnings and traceback. Only `zmqagents dev` has them.

import { read, session } from "./api.js";
import { html } from "./lit-html.js";
import { StepTree } from "./tree.js";
import { asText, code, copyButton, memo, redraw, redrawInPlace } from "./view.js";

const linkTo = (agent, job) => `${session.site.dev.dashboard}#${new URLSearchParams({ agent, job })}`;

export class Steps {
  isOpen = false;
  /** Undefined until it is loaded; null if the job has expired. */
  job = undefined;
  #tree = new StepTree({
    redraw: redrawInPlace,
    linkTo,
    textOf: asText,
    block: text => html`<div class="copyable">${code(text)}${copyButton(text)}</div>`,
  });

  constructor(agent, id) {
    this.agent = agent;
    this.id = id;
  }

  get #query() {
    return new URLSearchParams({ agent: this.agent, job: this.id });
  }

  async load() {
    const view = await read(`page/steps?${this.#query}`);
    if (view) this.job = view.job;
    redraw();
  }

  toggle() {
    this.isOpen = !this.isOpen;
    if (this.isOpen) this.load();
    redraw();
  }

  button() {
    return html`<button class="quiet" aria-expanded=${this.isOpen} @click=${() => this.toggle()}>Steps</button>`;
  }

  failure(summary) {
    const { cause, traceback } = this.job ?? {};
    const [error, ...where] = (cause ?? summary).split("\n");
    return html`<div class="failure">
      <b>${error}</b>${where.length ? code(where.join("\n")) : null}
      ${traceback ? html`<details><summary>Traceback</summary>${code(traceback)}</details>` : null}
    </div>`;
  }

  warnings() {
    return this.job?.warnings.map(({ text }) => html`<p class="warning"><b>Warning:</b> ${text}</p>`);
  }

  timeline() {
    if (!this.isOpen) return null;
    if (this.job === undefined) return html`<p class="steps faint">Loading…</p>`;
    if (this.job === null) return html`<p class="steps faint">No steps are stored: it was a call, or has expired.</p>`;
    return memo(`steps ${this.#query}`, [this.job, this.#tree.version], () => html`<div class="steps">
      ${this.#tree.render(this.job)}
      <a href=${linkTo(this.agent, this.id)} target="_blank">Open in the dashboard</a>
    </div>`);
  }
}
