// The least of a thread around a recipe of the manual for assistant-ui, which the test saves as Chat.jsx.
import {ActionBarPrimitive, ComposerPrimitive, ErrorPrimitive, MessagePrimitive, ThreadPrimitive, useAuiState}
  from "@assistant-ui/react";
import {StrictMode} from "react";
import {createRoot} from "react-dom/client";
import {Chat} from "./Chat.jsx";
import {loadHistory} from "./useAgent.js";

const Text = ({text}) => text && <p className="text">{text}</p>;
const Tool = ({approval, status, respondToApproval}) => approval && status.type === "requires-action"
  && <button onClick={() => respondToApproval({approved: true})}>Approve</button>;
const parts = {Text, tools: {Fallback: Tool}};

const components = {
  UserMessage: () => <MessagePrimitive.Root className="user">
    <MessagePrimitive.Parts components={parts} />
    <ActionBarPrimitive.Edit>Edit</ActionBarPrimitive.Edit>
  </MessagePrimitive.Root>,
  AssistantMessage: () => <MessagePrimitive.Root>
    <MessagePrimitive.Parts components={parts} />
    <MessagePrimitive.Error><ErrorPrimitive.Message /></MessagePrimitive.Error>
    <ActionBarPrimitive.Reload>Regenerate</ActionBarPrimitive.Reload>
  </MessagePrimitive.Root>,
  EditComposer: () => <ComposerPrimitive.Root>
    <ComposerPrimitive.Input aria-label="Edited" />
    <ComposerPrimitive.Send>Save</ComposerPrimitive.Send>
  </ComposerPrimitive.Root>,
};

const Thread = () => <ThreadPrimitive.Root aria-busy={useAuiState(state => state.thread.isRunning)}>
  <ThreadPrimitive.Messages components={components} />
  <ComposerPrimitive.Root>
    <ComposerPrimitive.Input aria-label="Message" />
    <ComposerPrimitive.Send>Send</ComposerPrimitive.Send>
  </ComposerPrimitive.Root>
</ThreadPrimitive.Root>;

const page = <Chat id="c" history={await loadHistory("c")}><Thread /></Chat>;
createRoot(document.getElementById("root")).render(<StrictMode>{page}</StrictMode>);
