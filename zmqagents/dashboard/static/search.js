// The header's search, for a type, an agent or a job.

import { html } from "./vendor/lit-html.js";
import { count } from "./format.js";
import { Resource } from "./resource.js";
import { linkTo, listLink, problem } from "./widgets.js";

const PAGE = 500; // the server's limit
const ABRIDGED = /^([0-9a-f]{8})…?$/; // as lists show a generated id

// Parses "type/key", "type/key job-id" or "type". A key that contains spaces can be quoted.
function linkOfAgent(text) {
  const [, quoted, plain, job] = text.match(/^(?:"(.+)"|(\S+))(?:\s+(.+))?$/s);
  const agent = quoted ?? plain;
  return linkTo(job !== undefined && !agent.includes("/") ? `${agent}/default` : agent, job);
}

// Whatever doesn't begin with one of the cluster's types may be a job's id.
export function linkOfSearch(text, types) {
  const [, type] = text.match(/^"?([^\s/"]*)/);
  return types.has(type) ? linkOfAgent(text) : `#${new URLSearchParams({ find: text })}`;
}

// Looks for a run by its id, and then gives way to it, or else to the agent of that name. A store has no index by id,
// so this reads the list of runs page after page.
export class Search {
  #cursors = [];
  #scanned = 0;

  constructor(page, text) {
    Object.assign(this, { page, text, start: ABRIDGED.exec(text)?.[1] });
    this.#open();
  }

  get resources() {
    return [this.resource];
  }

  #open() {
    const query = new URLSearchParams({ subject: "runs", id: this.start ?? this.text, limit: PAGE, after: JSON.stringify(this.#cursors.at(-1) ?? null) });
    this.resource = new Resource(this.page, `list?${query}`, { onLoad: ({ listing }) => this.#read(listing) });
  }

  #read({ messages = [], scanned = 0, next } = {}) {
    const { text, start } = this;
    this.resource.stop();
    this.#scanned += scanned;
    const found = messages.filter(({ id }) => (start ? id.startsWith(start) : id === text));
    const mayBeAgent = text.includes("/"); // of a type whose hosts are down: not worth reading the whole store
    if (found.length === 1) {
      location.replace(linkTo(found[0].agent, found[0].id));
    } else if (found.length) {
      location.replace(listLink("runs", { text: start ?? text, after: this.#cursors.length && JSON.stringify(this.#cursors) }));
    } else if (next && !mayBeAgent) {
      this.#cursors.push(next);
      this.#open();
    } else {
      if (!mayBeAgent) this.page.actions.notify(`No run has the id ${text}.`);
      location.replace(linkOfAgent(text));
    }
  }

  body() {
    const progress = this.#scanned ? `It is not among the first ${count(this.#scanned)}.` : "";
    return html`${problem(this.resource.problem)}<p class="empty start">Looking for a run with the id <b>${this.text}</b>… ${progress}
      <a href=${linkOfAgent(this.text)}>Show the agent or type of that name</a></p>`;
  }
}
