// Requests to the routes of zmqagents.http.

export const RETRY_MS = 1000;

/** What site.json says, and what the server has made of the token. */
export const session = { site: null, needsToken: false };

export const newId = () =>
  Array.from(crypto.getRandomValues(new Uint8Array(8)), byte => byte.toString(16).padStart(2, "0")).join("");

export const path = (...segments) => `${session.site.api}/${segments.map(encodeURIComponent).join("/")}`;

/** As JSON.parse, but an integer beyond 2^53, such as an id, keeps its digits where the browser can do that. */
export const parse = text =>
  JSON.parse(text, (_, value, context) => {
    const isRounded = Number.isInteger(value) && !Number.isSafeInteger(value);
    return isRounded && JSON.rawJSON ? JSON.rawJSON(context.source) : value;
  });

/** Resolves to {ok, status, body}. The body of an error is a problem document; the status is 0 without a response. */
export async function request(url, { method = "GET", body, headers } = {}) {
  headers = { ...headers };
  if (body !== undefined) headers["Content-Type"] = "application/json";
  if (sessionStorage.token) headers.Authorization = `Bearer ${sessionStorage.token}`;
  try {
    const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
    const text = await response.text();
    const isJson = response.headers.get("content-type")?.includes("json");
    if (response.status === 401) session.needsToken = true;
    return { ok: response.ok, status: response.status, body: isJson ? parse(text) : { detail: text } };
  } catch {
    return { ok: false, status: 0, body: { detail: "the server can't be reached" } };
  }
}

/** The document, or null. */
export async function read(url) {
  const { ok, body } = await request(url);
  return ok ? body : null;
}

export function eventsOf(url) {
  const query = sessionStorage.token ? `?access_token=${encodeURIComponent(sessionStorage.token)}` : "";
  return new EventSource(`${url}/events${query}`);
}

/** Follows a job's events. The browser resumes a broken stream, but after an error status it calls `handlers.lost`. */
export function follow(url, { lost, ...handlers }) {
  const events = eventsOf(url);
  events.addEventListener("done", () => events.close());
  events.onerror = () => events.readyState === EventSource.CLOSED && lost();
  for (const [name, handle] of Object.entries(handlers)) {
    events.addEventListener(name, event => handle(parse(event.data)));
  }
  return events;
}
