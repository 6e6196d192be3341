import {EventSourceParserStream} from "eventsource-parser/stream";
import {getToken} from "./settings.js";  // yours

export async function request(url, options = {}) {
  const headers = {...options.headers, Authorization: `Bearer ${await getToken()}`};
  const response = await fetch(url, {...options, headers});
  if (!response.ok) throw new Error(await response.text());
  return response;
}

// Calls onChange after connecting, and whenever the conversation changes. Returns a function that ends this.
export function watch(conversationUrl, onChange) {
  let connection;
  async function follow({signal}) {
    for (let delayMs = 1000; !signal.aborted; delayMs = Math.min(2 * delayMs, 30_000)) {
      try {
        const {body} = await request(`${conversationUrl}/events`, {signal});
        const events = body.pipeThrough(new TextDecoderStream()).pipeThrough(new EventSourceParserStream());
        await events.pipeTo(new WritableStream({write({event}) {
          if (event !== "changed") return;
          delayMs = 1000;
          onChange();
        }}));
      } catch {}  // connect again
      await new Promise(resolve => setTimeout(resolve, delayMs * (0.5 + Math.random())));
    }
  }
  function restart() {  // all tabs share six connections to a server, so a hidden tab gives up its own
    connection?.abort();
    if (!document.hidden) follow(connection = new AbortController());
  }
  restart();
  document.addEventListener("visibilitychange", restart);
  return () => {
    document.removeEventListener("visibilitychange", restart);
    connection?.abort();
  };
}
