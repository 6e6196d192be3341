// What the page remembers through a reload. It all counts as optional, since a browser may refuse to store it.

import { parse, session } from "./api.js";

/** Only a developer's outlasts the tab: elsewhere the next person at this browser may be another user. */
const storage = () => (session.site.dev ? localStorage : sessionStorage);

export const recall = key => parse(storage().getItem(key));

export function remember(key, value) {
  try {
    storage().setItem(key, JSON.stringify(value));
  } catch {
    storage().removeItem(key); // or a reload would bring back an earlier value
  }
}

export function forget(isObsolete) {
  for (const key of Object.keys(storage()).filter(isObsolete)) storage().removeItem(key);
}
