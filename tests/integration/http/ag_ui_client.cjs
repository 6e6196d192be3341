// Drives AG-UI's own client for node_server.cjs, and reports each change of its messages, and each outcome.
const {HttpAgent} = require("@ag-ui/client");

console.error = console.warn = () => {};
process.on("unhandledRejection", () => {});  // the client cancels the reader of a connection that has broken

async function run(agent, report, {url, state, messages, add, until, ignore, resume, tools, context, forwardedProps}) {
  agent.url = url;
  if (state) agent.setState(state);
  if (messages) agent.setMessages(messages);
  if (until) agent.setMessages(agent.messages.slice(0, agent.messages.findIndex(({id}) => id === until) + 1));
  if (ignore) agent.pendingInterrupts = [];
  if (add) agent.addMessage({role: "user", ...add});
  let outcome, pending, snapshots = 0;
  await agent.runAgent({resume, tools, context, forwardedProps}, {
    onMessagesChanged: ({messages}) => report("changed", {messages}),
    onMessagesSnapshotEvent: ({event}) => { if (event.messages.length) snapshots++; },
    onRunFinishedEvent: ({outcome: kind, event}) => { outcome = kind; pending = event.outcome?.pendingToolCallIds; },
    onRunErrorEvent: ({event}) => { outcome = event.code; },
  }).catch(error => { outcome = `threw ${error.message}`; });
  report("run", {value: {outcome, pending, snapshots, state: agent.state, messages: agent.messages, interrupts: agent.pendingInterrupts}});
}

module.exports = report => {
  let agent;
  return async command => {
    if (command.open) agent = new HttpAgent({threadId: command.open, headers: {Authorization: `Bearer ${command.token}`}});
    await run(agent, report, command);
  };
};
