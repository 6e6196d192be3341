// Drives AG-UI's own client: one JSON command per line in; each change of its messages, and each outcome, out.
const {HttpAgent} = require("@ag-ui/client");

const report = (what, fields) => console.log(JSON.stringify({what, ...fields}));
console.error = console.warn = () => {};
process.on("unhandledRejection", () => {});  // the client cancels the reader of a connection that has broken

async function run(agent, {url, state, messages, add, until, ignore, resume, tools, context, forwardedProps}) {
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

(async () => {
  let agent;
  for await (const line of require("node:readline").createInterface({input: process.stdin})) {
    const command = JSON.parse(line);
    if (command.open) agent = new HttpAgent({threadId: command.open, headers: {Authorization: `Bearer ${command.token}`}});
    run(agent, command);
  }
  process.exit();
})();
