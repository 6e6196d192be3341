// Markdown from a model, which may repeat whatever it has read. The parser's tokens become lit-html templates, so no
// text is ever parsed as HTML, and only the elements in this file can occur.

import { html } from "./lit-html.js";
import markdownIt from "./markdown-it.js";
import { copyButton } from "./view.js";

const LINK = /^(https?:\/\/|mailto:)/i;
const EMBEDDED_IMAGE = /^data:image\/(png|jpeg|gif|webp);base64,/i;

const parser = markdownIt({ html: false, linkify: true, breaks: true });
parser.validateLink = url => LINK.test(url) || EMBEDDED_IMAGE.test(url); // any other stays text

const alignment = token => token.attrGet("style")?.replace("text-align:", "") ?? "";

const link = (url, content) =>
  LINK.test(url) ? html`<a href=${url} title=${url} target="_blank" rel="noreferrer">${content}</a>` : content;

/** By tag. The page has the first two levels of headings itself. */
const CONTAINERS = {
  a: (content, token) => link(token.attrGet("href"), content),
  blockquote: content => html`<blockquote>${content}</blockquote>`,
  em: content => html`<em>${content}</em>`,
  h1: content => html`<h3>${content}</h3>`,
  h2: content => html`<h4>${content}</h4>`,
  h3: content => html`<h5>${content}</h5>`,
  h4: content => html`<h6>${content}</h6>`,
  h5: content => html`<h6>${content}</h6>`,
  h6: content => html`<h6>${content}</h6>`,
  li: content => html`<li>${content}</li>`,
  ol: (content, token) => html`<ol start=${token.attrGet("start") ?? 1}>${content}</ol>`,
  p: (content, token) => (token.hidden ? content : html`<p>${content}</p>`),
  s: content => html`<s>${content}</s>`,
  strong: content => html`<strong>${content}</strong>`,
  table: content => html`<div class="table" tabindex="0"><table>${content}</table></div>`,
  tbody: content => html`<tbody>${content}</tbody>`,
  td: (content, token) => html`<td class=${alignment(token)}>${content}</td>`,
  th: (content, token) => html`<th class=${alignment(token)}>${content}</th>`,
  thead: content => html`<thead>${content}</thead>`,
  tr: content => html`<tr>${content}</tr>`,
  ul: content => html`<ul>${content}</ul>`,
};

/** By type. Any other token is shown as its text. */
const LEAVES = {
  code_block: codeBlock,
  code_inline: ({ content }) => html`<code>${content}</code>`,
  fence: codeBlock,
  hardbreak: () => html`<br>`,
  hr: () => html`<hr>`,
  image,
  inline: ({ children }) => templatesOf(children),
  softbreak: () => html`<br>`,
};

export const markdown = text => templatesOf(parser.parse(text, {}));

function templatesOf(tokens) {
  const open = [{ content: [] }];
  for (const token of tokens) {
    if (token.nesting > 0) {
      open.push({ token, content: [] });
    } else if (token.nesting < 0) {
      const { token: opening, content } = open.pop();
      open.at(-1).content.push(CONTAINERS[opening.tag](content, opening));
    } else {
      open.at(-1).content.push(LEAVES[token.type]?.(token) ?? token.content);
    }
  }
  return open[0].content;
}

function codeBlock({ content, info }) {
  const text = content.replace(/\n$/, "");
  return html`<figure>
    <figcaption><span>${info.trim().split(/\s/)[0]}</span>${copyButton(text, "Copy code")}</figcaption>
    <pre tabindex="0"><code>${text}</code></pre>
  </figure>`;
}

/** One from another site is only a link: fetching it could carry the conversation there, in its URL. */
function image(token) {
  const url = token.attrGet("src");
  if (EMBEDDED_IMAGE.test(url)) return html`<img src=${url} alt=${token.content}>`;
  return link(url, html`<span class="chip">Image: ${token.content || url}</span>`);
}
