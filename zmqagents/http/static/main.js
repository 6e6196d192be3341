// The page's frame: what is served, the list of conversations, and the state of the worker.
// The address says what is shown: #chat=NAME&id=ID, #agent=TYPE&key=KEY&message=TYPE, or #approval=ID.

import { AgentPanel } from "./agent.js";
import { RETRY_MS, newId, path, read, request, session } from "./api.js";
import { chatView } from "./chat.js";
import { Conversation } from "./conversation.js";
import { Inbox } from "./inbox.js";
import { html } from "./lit-html.js";
import { code, focusComposer, iconButton, keyOf, mount, redraw, reject, sentence } from "./view.js";

const PAGE_SIZE = 50;
const MAX_LISTED = 1000;
const LIST_EVERY = 3; // ticks
const LIST_EVERY_IF_WATCHED = 30; // then only for the other conversations
const MAX_TITLE_CHARS = 200;
const PHONE = "(max-width: 720px)"; // as in style.css
const PHASES = { starting: "Reloading", ready: "Running", failed: "Failed", offline: "Disconnected" };

let shown = null;
let listing = { conversations: [], next: null };
let listed = PAGE_SIZE;
/** The id of the conversation whose title is being edited. */
let renamed = null;
let isOnline = true;
let isMenuOpen = false;
const inbox = new Inbox(() => shown?.refresh());

const link = parameters => `#${new URLSearchParams(parameters)}`;

function navigate() {
  const { conversations, agents } = session.site;
  const asked = new URLSearchParams(location.hash.slice(1));
  inbox.link(asked.get("approval"));
  const isAgent = agents.includes(asked.get("agent")) || (!conversations.length && agents.length > 0);
  const [kind, names] = isAgent ? ["agent", agents] : ["chat", conversations];
  const name = inbox.linked ? undefined : names.find(offered => offered === asked.get(kind)) ?? names[0];
  const id = isAgent ? undefined : (asked.get(kind) === name && asked.get("id")) || newId();
  const isShown = isAgent ? shown?.address && link(shown.address) === location.hash : shown?.id === id;
  if (isShown && shown.name === name) return;
  if (shown?.name !== name) listing = { conversations: [], next: null };
  shown?.close();
  shown = renamed = null;
  isMenuOpen = false;
  if (name !== undefined) {
    const entered = asked.get("agent") === name ? Object.fromEntries(asked) : {};
    shown = isAgent ? new AgentPanel(name, entered, () => setAddress(shown.address)) : new Conversation(name, id, list);
    setAddress(isAgent ? shown.address : { chat: name, id });
    list();
  }
  redraw();
  queueMicrotask(focusComposer);
}

function setAddress(parameters) {
  redraw();
  history.replaceState(null, "", link(parameters));
}

function setMenuOpen(isOpen) {
  isMenuOpen = isOpen;
  redraw();
}

/** The Menu button has its own handler, and the rest of the menu has things to do in it, such as renaming. */
function closeMenuOnClick({ target }) {
  if (isMenuOpen && (target.closest("nav a, nav .new") || !target.closest("nav, .menu"))) setMenuOpen(false);
}

function closeMenuOnEscape(event) {
  if (!isMenuOpen || keyOf(event) !== "Escape" || event.target.closest("nav form")) return;
  setMenuOpen(false);
  document.querySelector(".menu").focus();
}

const startConversation = name => (location.hash = link({ chat: name, id: newId() }));

async function deleteConversation(chat) {
  if (!confirm("Delete this conversation? That can't be undone.") || !(await chat.delete())) return;
  listing.conversations = listing.conversations.filter(({ id }) => id !== chat.id);
  if (shown === chat) startConversation(chat.name);
}

async function list() {
  const chat = shown;
  if (!(chat instanceof Conversation)) return;
  const page = await read(`${path("conversations", chat.name)}?limit=${listed}`);
  if (!page || shown !== chat) return;
  const updated = ({ conversations }) => conversations.find(({ id }) => id === chat.id)?.updated;
  if (!chat.isWatched && updated(page) !== updated(listing)) chat.catchUp();
  if (!renamed) listing = page; // another order would take the field away
  redraw();
}

function setRenamed(id) {
  renamed = id;
  redraw();
  queueMicrotask(() => document.querySelector("nav input")?.select());
}

function titleForm(name, { id, title }) {
  const submit = async event => {
    event.preventDefault();
    const field = event.target.elements.title;
    const { ok, status, body } = await request(path("conversations", name, id), { method: "PATCH", body: { title: field.value.trim() } });
    if (!ok && status !== 404) return reject(field, `Not renamed: ${sentence(body.detail)}`);
    setRenamed(null);
    list(); // after a 404, this removes the conversation
  };
  // Without `novalidate`, the message about a failure would block another attempt with the same title.
  return html`<form class="row" novalidate @submit=${submit} @keydown=${event => keyOf(event) === "Escape" && setRenamed(null)}>
    <input name="title" aria-label="Title" maxlength=${MAX_TITLE_CHARS} autocomplete="off" .defaultValue=${title ?? ""}>
    <button class="quiet">Save</button>
    <button type="button" class="quiet" @click=${() => setRenamed(null)}>Cancel</button>
  </form>`;
}

async function readSite() {
  const site = await read("page/site.json");
  isOnline = site !== null;
  if (site && JSON.stringify(site) !== JSON.stringify(session.site)) {
    const hasRecovered = site.dev && site.dev.starts !== session.site?.dev.starts;
    if (hasRecovered && /not running/.test(shown?.note)) shown.note = "";
    session.site = site;
    document.title = site.title;
    shown?.refresh();
    // A server that has just started knows no agents yet. What is shown stays, with all that was typed into it.
    if (!shown || (site.dev?.phase ?? "ready") === "ready") navigate();
  }
  redraw();
}

async function poll(count) {
  if (!session.site || session.site.dev) await readSite();
  const isServing = session.site && isOnline && (session.site.dev?.phase ?? "ready") === "ready";
  if (isServing && !session.needsToken && !document.hidden) {
    shown?.tick();
    await Promise.all([inbox.refresh(), count % (shown?.isWatched ? LIST_EVERY_IF_WATCHED : LIST_EVERY) === 0 && list()]);
  }
  redraw();
  setTimeout(poll, RETRY_MS, count + 1);
}

function page() {
  if (!session.site) return html`<p class="empty">Connecting…</p>`;
  if (session.needsToken) return signIn();
  const { dev } = session.site;
  const phase = isOnline ? dev?.phase : "offline";
  const isListed = listing.conversations.some(({ id }) => id === shown?.id); // also if all its turns were rolled back
  const canDelete = shown instanceof Conversation && (isListed || shown.turns.length > 0 || shown.active || shown.loadError);
  return html`
    <header class="top">
      <button class="menu" aria-expanded=${isMenuOpen} @click=${() => setMenuOpen(!isMenuOpen)}>Menu</button>
      <h1><span>${session.site.title}</span>${shown ? html`<span>${shown.name}</span>` : null}</h1>
      ${canDelete ? iconButton("trash", "Delete conversation", () => deleteConversation(shown)) : null}
      ${dev ? html`<span class="phase ${phase}" role="status">${PHASES[phase]}</span>
        <a href=${dev.dashboard} target="_blank">Dashboard</a>` : null}
    </header>
    ${navigation()}
    <div class="backdrop" ?hidden=${!isMenuOpen}></div>
    <main ?inert=${isMenuOpen}>
      ${phase === "failed" ? html`<div class="failure banner" role="alert">
        <b>The application is not running. Saving a file starts it again.</b>${code(dev.error)}
      </div>` : null}
      ${inbox.note ? html`<p class="warning banner" role="alert">${inbox.note}</p>` : null}
      ${inbox.linked ? inbox.linkedView() : inbox.viewWithout(shown?.agent)}
      ${shown instanceof Conversation ? chatView(shown, inbox) : shown?.view(inbox)}
      ${!shown && !inbox.linked && phase === "ready" ? html`<p class="empty">The setup function has registered no agents.</p>` : null}
    </main>`;
}

function navigation() {
  const { conversations, agents } = session.site;
  const isChat = shown instanceof Conversation;
  const entry = (parameters, isCurrent, content) =>
    html`<a href=${link(parameters)} aria-current=${isCurrent ? "page" : "false"}>${content}</a>`;
  const agentEntry = name => {
    const isCurrent = !isChat && shown?.name === name;
    return entry(isCurrent ? shown.address : { agent: name }, isCurrent, html`<span>${name}</span><small>Core</small>`);
  };
  const row = ({ id, title, updated }) => html`<div class="listed">
    ${entry({ chat: shown.name, id }, id === shown.id, html`<span>${title || id}</span><small>${when(updated)}</small>`)}
    ${iconButton("edit", `Rename ${title || id}`, () => setRenamed(id))}
  </div>`;
  const more = () => {
    listed += PAGE_SIZE;
    list();
  };
  return html`<nav class=${isMenuOpen ? "open" : ""}>
    <h2>Agents</h2>
    ${conversations.map(name => entry({ chat: name }, isChat && shown.name === name, html`<span>${name}</span>`))}
    ${agents.map(agentEntry)}
    ${isChat ? html`<h2>Conversations</h2>
      <button class="new" @click=${() => startConversation(shown.name)}>New conversation</button>
      ${listing.conversations.map(one => (one.id === renamed ? titleForm(shown.name, one) : row(one)))}
      ${listing.next && listed < MAX_LISTED ? html`<button class="quiet" @click=${more}>Show older ones</button>` : null}` : null}
  </nav>`;
}

function when(text) {
  const time = new Date(text);
  const isToday = time.toDateString() === new Date().toDateString();
  return time.toLocaleString([], isToday ? { timeStyle: "short" } : { month: "short", day: "numeric" });
}

// Each tab has its own token, so that one person can try both sides of an approval.
function signIn() {
  const submit = event => {
    event.preventDefault();
    sessionStorage.token = event.target.elements.token.value.trim();
    location.reload();
  };
  return html`<form class="call sign-in" @submit=${submit}>
    <h1>${session.site.title}</h1>
    <label><span>Token</span><input name="token" type="password" pattern="\\s*[!-~]+\\s*" required autofocus></label>
    <div class="row">
      <output>${sessionStorage.token ? "That was not accepted." : ""}</output><button class="primary">Sign in</button>
    </div>
  </form>`;
}

addEventListener("hashchange", () => session.site && navigate());
// While capturing, since a redraw may remove the target. On the body, since iOS reports no tap on plain text to the window.
document.body.addEventListener("click", closeMenuOnClick, { capture: true });
addEventListener("keydown", closeMenuOnEscape, { capture: true });
matchMedia(PHONE).addEventListener("change", () => setMenuOpen(false));
mount(page);
poll(0);
