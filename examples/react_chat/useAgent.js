import {Chat, useChat} from "@ai-sdk/react";
import * as ai from "ai";
import {useMemo, useRef} from "react";
import {api, getToken} from "./settings.js";  // yours; api is like "http://localhost:8000/ai-sdk/support"

async function request(url, options = {}) {
  const headers = {...options.headers, Authorization: `Bearer ${await getToken()}`};
  const response = await fetch(url, {...options, headers});
  if (!response.ok) throw new Error(await response.text());
  return response;
}

export const loadHistory = async id => (await request(`${api}/${id}`)).json();

export function useAgent(id, history) {
  const sent = useRef();
  const chat = useMemo(() => new Chat({  // in version 6, useChat's own Chat can double a resumed answer
    id, messages: history,
    transport: new ai.DefaultChatTransport({
      api,
      fetch: (url, options) => sent.current = request(url, options),
      prepareSendMessagesRequest: ({id, messages, trigger, messageId, body}) =>  // the server has the earlier messages
        ({body: {...body, id, trigger, messageId, messages: messages.slice(-1)}}),
    }),
    sendAutomaticallyWhen: page => ai.lastAssistantMessageIsCompleteWithApprovalResponses(page)
      || ai.lastAssistantMessageIsCompleteWithToolCalls(page),
    async onError({message}) {
      if (message.includes("resumeStream")) chat.resumeStream();
      if (message.includes('"status":409')) chat.messages = await loadHistory(id);
    },
    async onFinish({messages}) {  // a resumed answer may belong to another tab's message
      if (messages.slice(-2).every(({role}) => role === "assistant")) chat.messages = await loadHistory(id);
    },
  }), [id]);
  async function stop() {
    await Promise.allSettled([sent.current]);  // or Stop could overtake the message
    await request(`${api}/${id}/stream`, {method: "DELETE"});
  }
  return {...useChat({chat, resume: true}), stop};
}
