import {Chat, useChat} from "@ai-sdk/react";
import * as ai from "ai";
import {useEffect, useMemo, useRef, useState} from "react";
import {request, watch} from "./requests.js";
import {api} from "./settings.js";  // yours, like "http://localhost:8000/ai-sdk/support"

export const conversationsUrl = api.replace("/ai-sdk/", "/conversations/");
export const loadHistory = async id => (await request(`${api}/${id}`)).json();
export const loadFileUrl = async url =>  // an <img> can't send the token
  url.startsWith(new URL(`${api}/`, location).href) ? URL.createObjectURL(await (await request(url)).blob()) : url;
export const openRequests = ({parts}) =>
  parts.filter(part => part.type === "data-request" && part.data.state === "open");

const refusalIn = error => error?.message.match(/^{.*"status":(403|409|413|422),/) && JSON.parse(error.message);
const isUnfinished = ({role, parts, metadata}) =>
  role === "user" || (parts.at(-1).type === "step-start" && !metadata.stopped);
const versionOf = answer =>
  openRequests(answer).flatMap(({id, data}) => data.approvers ? [] : id).join() || JSON.stringify(answer.metadata);
const inputParts = ({role, parts}) => role === "user" ? parts
  : parts.slice(parts.findLastIndex(part => part.type === "step-start")).filter(part => part.type === "tool-question");

function showHistory(chat, history) {
  const last = history.at(-1), isPending = last && isUnfinished(last);
  const needsRetry = isPending && chat.error && !refusalIn(chat.error) && chat.messages.some(({id}) => id === last.id);
  if (needsRetry) return;  // the history lacks the tools that the failed turn has finished
  // The page's copy of an unchanged answer has more: unsent decisions, custom events and whole tool values.
  const answers = chat.error ? [] : chat.messages.filter(message => message.role === "assistant");
  chat.messages = history.map(stored =>
    answers.find(answer => answer.id === stored.id && versionOf(answer) === versionOf(stored)) ?? stored);
  chat.clearError();
  if (isPending) chat.resumeStream();
}

export function useAgent(id, history, callbacks = {}) {
  const [change, setChange] = useState();  // set until the page has caught up
  const latest = useRef({}).current;
  useEffect(() => { latest.callbacks = callbacks; });

  const chat = useMemo(() => new Chat({  // in version 6, useChat's own Chat can double a resumed answer
    id, messages: history,
    transport: new ai.DefaultChatTransport({
      api,
      fetch: (url, options) => latest.response = request(url, options).catch(error => {
        throw Object.assign(error, {isUnsent: options.method === "POST"});
      }),
      prepareSendMessagesRequest({messages, trigger, messageId, body}) {
        latest.sent = {messages, body, isRegeneration: trigger === "regenerate-message"};
        return {body: {...body, id, trigger, messageId, messages: messages.slice(-1)}};  // the server has the others
      },
      prepareReconnectToStreamRequest() { latest.sent = undefined; },
    }),
    sendAutomaticallyWhen: page => ai.lastAssistantMessageIsCompleteWithApprovalResponses(page)
      || ai.lastAssistantMessageIsCompleteWithToolCalls(page),
    onError(error) {
      if (error.message.includes("resumeStream")) chat.resumeStream();
      if (!refusalIn(error)) return;
      setChange({});  // the SDK has changed its messages already
      if (!latest.sent) return;
      const {messages, body, isRegeneration} = latest.sent, message = messages.at(-1);
      function force() {
        const options = {messageId: message.id, body: {...body, force: true}};
        chat.messages = messages;
        return isRegeneration ? chat.regenerate(options) : chat.sendMessage(undefined, options);
      }
      const parts = isRegeneration ? [] : inputParts(message);
      const text = parts.flatMap(part => part.text ?? part.output ?? []).join("\n");
      const refusal = {...refusalIn(error), force, text, files: parts.filter(ai.isFileUIPart)};
      setTimeout(() => latest.callbacks.onRefused?.(refusal));  // the SDK must end this request before any other
    },
  }), [id]);
  const page = useChat({chat, resume: history.slice(-1).some(isUnfinished)});
  const isRefused = refusalIn(page.error);

  useEffect(() => {  // a chat that the user has left frees its connection, of which a browser has six; its turn goes on
    latest.shown = chat;
    return () => {
      latest.shown = undefined;
      // The server must get the message first. By then, Strict Mode has shown the same chat again.
      Promise.allSettled([latest.response]).then(() => latest.shown === chat || chat.stop());
    };
  }, [chat]);

  useEffect(() => watch(`${conversationsUrl}/${id}`, () => {
    setChange({});
    latest.callbacks.onChange?.();
  }), [id]);

  useEffect(() => {  // a reload waits for a running stream, and for the Retry of what the server may lack
    if (!change || ["submitted", "streaming"].includes(page.status) || (page.error?.isUnsent && !isRefused)) return;
    let isCurrent = true;
    loadHistory(id).then(stored => {
      if (!isCurrent || chat.messages !== page.messages || chat.status !== page.status) return;
      setChange(newest => newest === change ? undefined : newest);
      showHistory(chat, stored);
    }, () => setTimeout(() => isCurrent && setChange({}), 3000));
    return () => { isCurrent = false; };
  }, [change, page.messages, page.status]);

  const through = page.messages.findLast(message => message.role === "user")?.id;  // before an edit drops any
  const extend = options => ({...options, body: {through, dismiss: true, ...options?.body}});
  function retry(options) {
    const unsent = page.error?.isUnsent && latest.sent?.body;  // it has an edit's `through`
    // Without the id, version 7 may retry an earlier approval instead.
    return chat.sendMessage(undefined, {messageId: chat.lastMessage?.id, ...extend({body: unsent, ...options})});
  }
  return {
    ...page,
    ...(isRefused && {status: "ready", error: undefined}),
    sendMessage: (message, options) => message ? chat.sendMessage(message, extend(options)) : retry(options),
    regenerate: options => chat.regenerate(extend(options)),
    async stop() {
      await Promise.allSettled([latest.response]);  // or Stop could overtake the message
      await request(`${api}/${id}/stream`, {method: "DELETE"});
    },
  };
}
