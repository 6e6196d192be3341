// Drives the class behind useChat for node_server.cjs, and reports each change of its messages, and each outcome.
const MAX_REQUESTS = 10;  // for one command; more are a loop

function openChat(ai, report, {api, id, token, plain}) {
  const headers = {Authorization: `Bearer ${token}`};
  const changed = () => report("changed", {messages: state.messages});
  const state = {
    status: "ready",
    messages: [],
    snapshot: value => structuredClone(value),
    pushMessage(message) { this.messages = [...this.messages, structuredClone(message)]; changed(); },
    replaceMessage(index, message) {
      this.messages = this.messages.map((old, position) => position === index ? structuredClone(message) : old);
      changed();
    },
  };
  const chat = new class extends ai.AbstractChat {}({
    id,
    state,
    transport: new ai.DefaultChatTransport({
      api,
      headers,
      prepareSendMessagesRequest: plain ? undefined : ({id, messages, trigger, messageId, body}) =>
        ({body: {...body, id, trigger, messageId, messages: messages.slice(-1)}}),
      fetch(url, options) {
        if (chat.requests.push(options.method) > MAX_REQUESTS) throw new Error("the client loops");
        return fetch(url, options);
      },
    }),
    sendAutomaticallyWhen: page =>
      ai.lastAssistantMessageIsCompleteWithApprovalResponses(page) || ai.lastAssistantMessageIsCompleteWithToolCalls(page),
    onToolCall: ({toolCall}) => { chat.ownCalls.push(toolCall.toolName); },
    onError: error => { if (error.message.includes("resumeStream")) chat.resumed.push(chat.resumeStream()); },
  });
  chat.load = async () => {
    const messages = await (await fetch(`${api}/${id}`, {headers})).json();
    if (messages.length) await ai.validateUIMessages({messages});
    chat.messages = messages;
  };
  return Object.assign(chat, {resumed: []});
}

async function call(chat, report, {method, argument, options}) {
  Object.assign(chat, {requests: [], ownCalls: []});
  await chat[method](argument ?? undefined, options);
  do {  // automatic requests are not awaited, but begin before the next timer
    await chat.resumed.shift();
    await new Promise(resolve => setTimeout(resolve, 1));
  } while (chat.resumed.length || ["submitted", "streaming"].includes(chat.status));
  const {messages, requests, ownCalls} = chat;
  report(method, {value: {messages, requests, ownCalls, error: chat.error?.message ?? null}});
}

const loading = import(require.resolve("ai"));

module.exports = report => {
  let chat;
  return async command => {
    const ai = await loading;
    if (command.do === "open") chat = openChat(ai, report, command);
    else await call(chat, report, {...command, method: command.do});
  };
};
