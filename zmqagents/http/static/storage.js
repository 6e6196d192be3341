// What the page remembers through a reload. It all counts as optional, since a browser may refuse to store it.
//
// Only a developer's outlasts the tab: elsewhere the next person at this browser may be another user. So a developer's
// files are in IndexedDB, and other people's share their tab's storage of a few megabytes, in which text comes first.

import { newId, parse, session } from "./api.js";

const FILE_KEY = / file [0-9a-f]+$/;
const FILES = "files";

let database = null;

const storage = () => (session.site.dev ? localStorage : sessionStorage);

export const recall = key => parse(storage().getItem(key));

/** Returns whether it is stored. Files make room for it. */
export function remember(key, value) {
  const text = JSON.stringify(value);
  while (!store(key, text)) {
    const files = Object.keys(storage()).filter(other => FILE_KEY.test(other));
    const [largest] = files.sort((a, b) => storage()[b].length - storage()[a].length);
    if (!largest) {
      storage().removeItem(key); // or a reload would bring back an earlier value
      return false;
    }
    storage().removeItem(largest);
  }
  return true;
}

function store(key, text) {
  try {
    storage().setItem(key, text);
    return true;
  } catch {
    return false;
  }
}

/** Returns the file's key, which starts with that of its owner. */
export function rememberFile(owner, file) {
  const key = `${owner} file ${newId()}`;
  if (session.site.dev) inDatabase("readwrite", files => files.put(file, key));
  else store(key, JSON.stringify(file));
  return key;
}

/** Resolves to null if the browser has not kept it. */
export async function recallFile(key) {
  return session.site.dev ? inDatabase("readonly", files => files.get(key)) : recall(key);
}

export function forget(isObsolete) {
  for (const key of Object.keys(storage()).filter(isObsolete)) storage().removeItem(key);
  if (!session.site.dev) return;
  inDatabase("readwrite", files => {
    const listing = files.getAllKeys();
    listing.addEventListener("success", () => listing.result.filter(isObsolete).forEach(key => files.delete(key)));
    return listing;
  });
}

/** Resolves to the result of the request that `ask` makes, or to null. Requests take effect in the order of the calls. */
async function inDatabase(mode, ask) {
  try {
    database ??= openDatabase();
    return (await resultOf(ask((await database).transaction(FILES, mode).objectStore(FILES)))) ?? null;
  } catch {
    return null;
  }
}

function openDatabase() {
  const opening = indexedDB.open("zmqagents");
  opening.onupgradeneeded = () => opening.result.createObjectStore(FILES);
  return resultOf(opening);
}

const resultOf = request => new Promise((resolve, reject) => {
  request.onsuccess = () => resolve(request.result);
  request.onerror = () => reject(request.error);
});
