// Rendering. Every text passes through lit-html's bindings, so none is ever parsed as HTML.

import "./clicks.js";
import { html, render } from "./lit-html.js";

const FOLLOW_PX = 60; // a reader who is further from the end has scrolled up on purpose
const PREVIEW_CHARS = 200; // more than fit on a line
const COPIED_MS = 1500;
const ICONS = {
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  edit: "M4 20l1-5L16 4l4 4L9 19zM14 6l4 4",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
};

let page = () => null;
let isScheduled = false;
let isInPlace = false;
let isFromEnd = false;
let frame = null;
let drawn = new Map();
let previous = new Map();

export function mount(template) {
  page = template;
  redraw();
}

/** Before the next event, so that a control is never out of date when it is used. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(draw);
}

/** For a row that the reader unfolds, which must not scroll out of view as the log grows. */
export function redrawInPlace() {
  isInPlace = true;
  redraw();
}

/** For rows that are added above what the reader sees, which must not move. */
export function redrawFromEnd() {
  isFromEnd = true;
  redraw();
}

/** For a stream. Drawing forces a layout, and tokens may come much faster than frames. */
export function redrawNextFrame() {
  frame ??= requestAnimationFrame(() => {
    frame = null;
    redraw();
  });
}

function draw() {
  isScheduled = false;
  const old = document.querySelector(".log");
  const wasAtEnd = !isInPlace && old && old.scrollHeight - old.scrollTop - old.clientHeight < FOLLOW_PX;
  const fromEndPx = isFromEnd && old ? old.scrollHeight - old.scrollTop : null;
  isInPlace = isFromEnd = false;
  const focused = document.querySelector(":focus-visible");
  previous = drawn;
  drawn = new Map();
  render(page(), document.body);
  // The keyboard would otherwise start over at the top once its control, such as Approve, is gone.
  if (focused && (!focused.isConnected || focused.hidden)) focusComposer();
  const log = document.querySelector(".log");
  if (log && (wasAtEnd || log !== old)) log.scrollTop = log.scrollHeight;
  else if (log && fromEndPx !== null) log.scrollTop = log.scrollHeight - fromEndPx;
}

export const focusComposer = () => document.querySelector(".composer :is(textarea, select, [type=number])")?.focus();

/** An element of its own for each key, so that what was typed into one form never shows up in another. */
export const keyed = (key, template) => memo(key, [template], () => template);

/** As `keyed`, but `template` is called only if one of its `inputs` has changed. It must not use `keyed` itself. */
export function memo(key, inputs, template) {
  const earlier = previous.get(key);
  const element = earlier?.element ?? Object.assign(document.createElement("div"), { className: "keyed" });
  drawn.set(key, { element, inputs });
  if (!earlier || inputs.some((input, index) => input !== earlier.inputs[index])) render(template(), element);
  return element;
}

/** Lists `keyed` elements. lit-html would move all that follow an added or removed one, losing focus and scroll offsets. */
export function keyedList(key, elements) {
  const list = memo(key, [], () => null);
  const wanted = new Set(elements);
  for (const child of [...list.children].filter(element => !wanted.has(element))) child.remove();
  for (const [index, element] of elements.entries()) {
    if (list.children[index] !== element) list.insertBefore(element, list.children[index] ?? null);
  }
  return list;
}

export const asText = value => (typeof value === "string" ? value : JSON.stringify(value, null, 2));
export const asLine = value => (typeof value === "string" ? value : JSON.stringify(value));
export const sentence = text => text.charAt(0).toUpperCase() + text.slice(1).replace(/\.?\s*$/, ".");

export const code = value => html`<pre tabindex="0">${asText(value)}</pre>`;

export const preview = value => html`<span class="preview">${asLine(value).slice(0, PREVIEW_CHARS)}</span>`;

export const iconButton = (icon, label, click) =>
  html`<button type="button" class="icon ${icon}" aria-label=${label} title=${label} @click=${click}><svg viewBox="0 0 24 24"
    aria-hidden="true"><path d=${ICONS[icon]}></path><path class="tick" d="M5 13l5 5L20 7"></path></svg></button>`;

export function copyButton(text, label = "Copy") {
  return iconButton("copy", label, async ({ currentTarget: button }) => {
    await copy(text);
    button.classList.add("copied");
    setTimeout(() => button.classList.remove("copied"), COPIED_MS);
  });
}

function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  // A page from another machine has that only with HTTPS.
  const fill = event => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill);
  document.execCommand("copy");
  document.removeEventListener("copy", fill);
}

/** The pressed key; null if it belongs to an input method. Safari marks the one that ends a composition only by its code. */
export const keyOf = event => (event.isComposing || event.keyCode === 229 ? null : event.key);

/** A form's `keydown` handler. Shift and Enter add a line. */
export function submitOnEnter(event) {
  if (keyOf(event) !== "Enter" || event.shiftKey || !event.target.matches("textarea")) return;
  event.preventDefault();
  if (!event.repeat) event.target.form.requestSubmit();
}

/** Reports invalid input at its field, as the browser does for its own constraints. */
export function reject(field, message) {
  field.setCustomValidity(message);
  field.reportValidity();
  field.addEventListener("input", () => field.setCustomValidity(""), { once: true });
}
