// Drives AG-UI's own client: one JSON command per line in; each change of its messages, and each outcome, out.
const {HttpAgent} = require("@ag-ui/client");

const report = (what, fields) => console.log(JSON.stringify({what, ...fields}));
console.error = console.warn = () => {};
process.on("unhandledRejection", () => {});  // the client cancels the reader of a connection that has broken

async function run(agent, {url, messages, add, resume}) {
  agent.url = url;
  if (messages) agent.setMessages(messages);
  if (add) agent.addMessage({role: "user", ...add});
  let outcome;
  await agent.runAgent({resume}, {
    onMessagesChanged: ({messages}) => report("changed", {messages}),
    onRunFinishedEvent: ({outcome: kind}) => { outcome = kind; },
    onRunErrorEvent: ({event}) => { outcome = event.code; },
  }).catch(error => { outcome = `threw ${error.message}`; });
  report("run", {value: {outcome, messages: agent.messages, interrupts: agent.pendingInterrupts}});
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
