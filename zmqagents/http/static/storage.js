// What the page remembers through a reload. It all counts as optional, since a browser may refuse to store it.

import { parse, session } from "./api.js";

/** Only a developer's outlasts the tab: elsewhere the next person at this browser may be another user. */
const storage = () => (session.site.dev ? localStorage : sessionStorage);

const MAX_CHARS = 1 << 20; // a fifth of what browsers store for a site; a larger value displaces nothing
export const TRANSCRIPT = "transcript ";

export const recall = key => parse(storage().getItem(key));

/** If the storage is full, transcripts make room. */
export function remember(key, value) {
  const text = JSON.stringify(value);
  if (tryToStore(key, text)) return;
  storage().removeItem(key); // or a reload would bring back an earlier value
  if (text.length > MAX_CHARS) return;
  for (const other of Object.keys(storage()).filter(one => one.startsWith(TRANSCRIPT))) {
    storage().removeItem(other);
    if (tryToStore(key, text)) return;
  }
}

export function forget(isObsolete) {
  for (const key of Object.keys(storage()).filter(isObsolete)) storage().removeItem(key);
}

function tryToStore(key, text) {
  try {
    storage().setItem(key, text);
    return true;
  } catch {
    return false;
  }
}
