// For tree.js, which the chat page shares: that page has the library under this name.

export { html } from "./vendor/lit-html.js";
