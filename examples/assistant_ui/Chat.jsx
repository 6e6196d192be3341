// Connects assistant-ui 0.15 to a hosted agent by AG-UI. For the AI SDK, see README.md.
//
// Copy requests.js and settings.js from examples/react_chat beside this file. The browser connects directly, so pass
// the page's origin to --allowed-origin.
//
// Leave out Edit and Regenerate, which send no `replaces`. Withdrawn text can stay visible until the turn ends. For
// parallel speakers, add `joinStrategy: "concat-content"`.

import {HttpAgent} from "@ag-ui/client";
import {AssistantRuntimeProvider, ExportedMessageRepository, useAuiState} from "@assistant-ui/react";
import * as agUi from "@assistant-ui/react-ag-ui";
import {useEffect, useState} from "react";
import {request, watch} from "./requests.js";

const server = "http://localhost:8000";
const connect = () => new HttpAgent({url: `${server}/ag-ui/support`, threadId: "c1", fetch: request});
const agent = connect();
const history = {
  async load() {  // a run without a message returns the stored thread
    const reader = connect();
    await reader.runAgent();
    const messages = agUi.fromAgUiMessages(reader.messages), interrupts = reader.pendingInterrupts;
    const waiting = {status: {type: "requires-action", reason: "interrupt"}, metadata: {custom: {agui: {interrupts}}}};
    if (interrupts.length) Object.assign(messages.at(-1), waiting);
    agent.pendingInterrupts = [];  // or it would refuse to run after somebody else has decided
    return ExportedMessageRepository.fromArray(messages);
  },
  async append() {},  // the host stores the messages
};

function Approval({onWaiting}) {
  const interrupts = agUi.useAgUiInterrupts(), submit = agUi.useAgUiSubmitInterruptResponses();
  const decide = payload => submit(interrupts.map(({id}) => ({interruptId: id, status: "resolved", payload})));
  useEffect(() => onWaiting(interrupts.length > 0), [interrupts.length]);
  return interrupts.length > 0 && interrupts.every(({metadata}) => !metadata?.approvers) && <>
    <button onClick={() => decide(true)}>Approve</button>
    <button onClick={() => decide(false)}>Decline</button>
  </>;
}

function Changes({thread}) {
  const [change, setChange] = useState(), isRunning = useAuiState(state => state.thread.isRunning);
  useEffect(() => watch(`${server}/conversations/support/c1`, () => setChange({})), []);
  useEffect(() => {
    let isCurrent = true;
    if (change && !isRunning) history.load().then(stored => {
      if (!isCurrent) return;
      setChange(newest => newest === change ? undefined : newest);
      thread.import(stored);
    }, () => setTimeout(() => isCurrent && setChange({}), 3000));
    return () => { isCurrent = false; };
  }, [change, isRunning]);
}

export function Chat({children}) {  // the children are your thread's components
  const [isWaiting, setIsWaiting] = useState(false);  // the adapter would lose a message during an interrupt
  const runtime = agUi.useAgUiRuntime({agent, adapters: {history}, isSendDisabled: isWaiting});
  return <AssistantRuntimeProvider runtime={runtime}>
    {children}
    <Approval onWaiting={setIsWaiting} />
    <Changes thread={runtime.thread} />
  </AssistantRuntimeProvider>;
}
