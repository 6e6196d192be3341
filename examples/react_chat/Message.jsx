import {getToolName, isToolUIPart} from "ai";
import {memo, useEffect, useState} from "react";
import Markdown from "react-markdown";
import remarkBreaks from "remark-breaks";
import remarkGfm from "remark-gfm";
import {loadFileUrl} from "./useAgent.js";

const ACTIVITIES = {track_parcel: "Parcel tracking"};  // the tools that customers see, in their words
const OUTCOMES = {approved: "Approved", denied: "Declined", expired: "Expired", answered: "Answered"};

export function Message({message, isEdited, isLast, answers, children}) {
  const {role, parts, metadata} = message, kind = metadata?.notice ? "notice" : role;
  const speaker = {user: "You", assistant: "Assistant", notice: "Notice"}[kind];
  const sources = parts.filter(part => part.type.startsWith("source-"));
  return <article className={isEdited ? `${kind} edited` : kind} aria-label={speaker}>
    {parts.map((part, index) => {
      if (part.type === "text") return role === "user"
        ? part.text && <p key={index} className="text">{part.text}</p>
        : <Answer key={index} text={part.text} />;
      if (part.type === "file") return <Attachment key={index} {...part} />;
      if (part.type === "data-request")
        return <Request key={part.id} {...part} parts={parts} isLast={isLast} answers={answers} />;
      const activity = isToolUIPart(part) && ACTIVITIES[getToolName(part)];
      return activity && <small key={index}>{activity}{part.state === "output-available" && " ✓"}</small>;
    })}
    {sources.length > 0 && <div className="sources">
      <small>Sources</small>
      <ol aria-label="Sources">{sources.map(source => <Source key={source.sourceId} {...source} />)}</ol>
    </div>}
    <div className="row actions">
      {metadata?.stopped && <small>{metadata.failed ? "Not finished" : "Stopped"}</small>}
      {metadata?.cutOff && <small>Cut off at the length limit</small>}
      {children}
    </div>
  </article>;
}

// Raw HTML stays text. Images are left out, because a misled model could put private data into their addresses.
const Link = ({href, children}) => href ? <a href={href} target="_blank" rel="noreferrer">{children}</a> : children;
const Answer = memo(({text}) => <div className="text">
  <Markdown remarkPlugins={[remarkGfm, remarkBreaks]} disallowedElements={["img"]} components={{a: Link}}>
    {text}
  </Markdown>
</div>);

// Anybody may have written the title, so it stays text, and the link's real host is shown beside it.
const Source = ({url, title = url}) => <li title={title}>
  {URL.canParse(url) ? <><Link href={url}>{title}</Link><small>{new URL(url).host}</small></> : <span>{title}</span>}
</li>;

function Attachment({url, mediaType, filename = "Attachment"}) {
  const [source, setSource] = useState();
  useEffect(() => { loadFileUrl(url).then(setSource, () => setSource()); }, [url]);
  if (!source) return <span className="chip">{filename}</span>;
  if (mediaType.startsWith("image/")) return <img src={source} alt={filename} />;
  return <a className="chip" href={source} download={filename}>{filename}</a>;
}

// An approval or a question. The SDK keeps the user's answer in the tool part that accompanies it.
function Request({id, data, parts, isLast, answers}) {
  const call = parts.find(part => part.approval?.id === id || part.toolCallId === `request/${id}`);
  const isOpen = data.state === "open" && isLast, isQuestion = call?.type === "tool-question";
  const awaitsUser = isOpen && call?.state === (isQuestion ? "input-available" : "approval-requested");
  const reply = form => answers.reply({tool: "question", toolCallId: call.toolCallId, output: form.get("answer")});

  function outcome() {
    if (isQuestion && typeof call.output === "string") return `You answered: ${call.output}`;
    if (!isOpen) return OUTCOMES[data.state] ?? "Not answered";
    if (data.approvers) return "Waiting for our team";
    return call?.approval?.approved ? OUTCOMES.approved : OUTCOMES.denied;  // but not sent yet
  }

  return <div className="card" role="group" aria-label={data.text}>
    <strong>{data.text}</strong>
    {!awaitsUser ? <small>{outcome()}</small>
      : isQuestion ? <form className="row" action={reply}>
        <input name="answer" aria-label="Answer" autoComplete="off" required />
        <button className="primary" disabled={!answers}>Reply</button>
      </form>
      : <div className="row">
        <button className="primary" disabled={!answers} onClick={() => answers.decide({id, approved: true})}>
          Approve
        </button>
        <button disabled={!answers} onClick={() => answers.decide({id, approved: false})}>Decline</button>
      </div>}
  </div>;
}
