import {generateId, getToolName, isToolUIPart} from "ai";
import {StrictMode, useEffect, useState} from "react";
import {createRoot} from "react-dom/client";
import {loadFileUrl, loadHistory, openRequests, useAgent} from "./useAgent.js";

const SUGGESTIONS = ["Hello", "I want a refund", "Refund order 17", "Refund order 13", "Refund order 1200"];
const POLL_MS = 2000;

function Chat({id, history}) {
  const chat = useAgent(id, history);
  const isBusy = chat.status === "submitted" || chat.status === "streaming";
  const requests = chat.messages.slice(-1).flatMap(openRequests);

  useEffect(() => {  // no stream is open when a manager decides, or when a request expires
    const isDue = ({data}) => data.approvers || Date.parse(data.expires) < Date.now();
    if (isBusy || !requests.length) return;
    const timer = setInterval(() => requests.every(isDue) && chat.resumeStream(), POLL_MS);
    return () => clearInterval(timer);
  });

  const send = text => chat.sendMessage({text});
  const retry = () => chat.messages.length ? chat.sendMessage() : chat.resumeStream();
  return <>
    <header><h1>Support</h1><a href=".">New chat</a></header>
    <main>
      <div role="log" aria-busy={isBusy}>
        {!chat.messages.length
          && SUGGESTIONS.map(text => <button key={text} onClick={() => send(text)}>{text}</button>)}
        {chat.messages.map(message => <article key={message.id} className={message.role}>
          {message.parts.map((part, index) => <Part key={index} part={part} chat={chat} />)}
          {message.metadata?.stopped && <small>{message.metadata.failed ? "Failed" : "Stopped"}</small>}
        </article>)}
      </div>
    </main>
    {chat.error && <Failure error={chat.error} retry={retry} />}
    <TextForm label="Message" action="Send" disabled={isBusy || requests.length > 0} onText={send}>
      <button type="button" disabled={!isBusy} onClick={() => chat.stop().catch(alert)}>Stop</button>
    </TextForm>
  </>;
}

function Part({part, chat}) {
  if (part.type === "text") return <p>{part.text}</p>;
  if (part.type === "file") return <Photo {...part} />;
  if (part.type === "data-request") {
    const {state, approvers} = part.data;
    return <small>{state === "open" ? `Waiting for ${approvers ?? "you"}` : `Request ${state}`}</small>;
  }
  if (!isToolUIPart(part)) return null;
  const tool = getToolName(part);
  const decide = approved => chat.addToolApprovalResponse({id: part.approval.id, approved});
  const answer = output => chat.addToolOutput({tool, toolCallId: part.toolCallId, output});
  return <div className="card">
    {tool === "question" || tool === "approval" ? part.input.text : <code>{tool}({JSON.stringify(part.input)})</code>}
    {part.state === "approval-requested" && <div className="row">
      <button className="primary" onClick={() => decide(true)}>Approve</button>
      <button onClick={() => decide(false)}>Deny</button>
    </div>}
    {tool === "question" && part.state === "input-available"
      && <TextForm label="Answer" action="Reply" onText={answer} />}
    {part.state === "output-available" && <small>{JSON.stringify(part.output)}</small>}
    {part.state === "output-error" && <small>{part.errorText}</small>}
  </div>;
}

function Photo({url, filename = "Attachment"}) {
  const [source, setSource] = useState();
  useEffect(() => { loadFileUrl(url).then(setSource); }, [url]);
  return <img src={source} alt={filename} width="200" />;
}

function TextForm({label, action, disabled, onText, children}) {
  const [text, setText] = useState("");
  function submit(event) {
    event.preventDefault();
    onText(text);
    setText("");
  }
  return <form onSubmit={submit}>
    <input aria-label={label} placeholder={label} value={text} onChange={event => setText(event.target.value)} />
    <button className="primary" disabled={disabled || !text.trim()}>{action}</button>
    {children}
  </form>;
}

function Failure({error, retry}) {
  const problem = error.message.startsWith('{"') ? JSON.parse(error.message) : {};
  return <div role="alert" className="row">
    <p>{problem.detail ?? error.message}</p>
    {problem.status !== 409 && <button onClick={retry}>Retry</button>}
  </div>;
}

const id = new URLSearchParams(location.search).get("chat")?.match(/^[\w-]+$/)?.[0] ?? generateId();
window.history.replaceState(null, "", `?chat=${id}`);
const page = await loadHistory(id).then(
  history => <Chat id={id} history={history} />,
  error => <Failure error={error} retry={() => location.reload()} />,
);
createRoot(document.getElementById("root")).render(<StrictMode>{page}</StrictMode>);
