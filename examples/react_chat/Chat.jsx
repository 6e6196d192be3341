import {useRef, useState} from "react";
import {Composer} from "./Composer.jsx";
import {Dialog} from "./Dialog.jsx";
import {Message} from "./Message.jsx";
import {openRequests, useAgent} from "./useAgent.js";

const SUGGESTIONS = ["Hello", "I want a refund", "Refund order 17", "Track my parcel"];
const EMPTY_DRAFT = {text: "", files: []};
const REFUSALS = {  // by the problem's code; its detail is for developers
  "input-required": "A request in this chat has to be decided first.",
  "invalid-answer": "That request has expired, or was answered elsewhere.",
  "not-replaceable": "The chat has changed in the meantime, so nothing was replaced.",
  "too-large": "That message is too large.",
};

const filesOf = message => message.parts.filter(part => part.type === "file");
const textOf = message => message.parts.flatMap(part => part.type === "text" ? part.text : []).join("\n");

export function Chat({id, history, onChange}) {
  const [draft, setDraft] = useState(EMPTY_DRAFT);
  const [edit, setEdit] = useState();  // it has its own text and files, so the draft returns afterwards
  const [hint, setHint] = useState();
  const [unforced, setUnforced] = useState();
  const input = useRef(), scroller = useRef();
  const chat = useAgent(id, history, {onChange, onRefused});

  const isBusy = chat.status === "submitted" || chat.status === "streaming";
  const last = chat.messages.at(-1), lastOwn = chat.messages.findLast(message => message.role === "user");
  const awaitsStaff = Boolean(last) && openRequests(last).some(request => request.data.approvers);
  const canReplace = message => !isBusy && !edit && message?.role === "user" && !message.metadata?.notice
    && (message === lastOwn || message.metadata?.replaceable);
  const canRegenerate = (answer, index) => answer.role === "assistant" && canReplace(chat.messages[index - 1])
    && !(answer === last && (chat.error || openRequests(answer).length));

  function onRefused(refusal) {
    if (refusal.needs_force) return setUnforced(refusal);
    setHint(REFUSALS[refusal.code] ?? "We couldn't accept that message.");
    giveBack(refusal);
  }

  function giveBack({text, files}) {
    setDraft(draft => ({text: [text, draft.text].filter(Boolean).join("\n"), files: [...files, ...draft.files]}));
  }

  const withFeedback = action => (...values) => {
    setHint();
    scroller.current.scrollTop = 0;  // its end
    // The button that has the focus is about to vanish. On a phone, the input box would open the keyboard.
    if (matchMedia("(hover: hover)").matches) input.current.focus();
    action(...values);
  };
  const sendMessage = withFeedback(chat.sendMessage), regenerate = withFeedback(chat.regenerate);
  const answers = {decide: withFeedback(chat.addToolApprovalResponse), reply: withFeedback(chat.addToolOutput)};
  const stop = withFeedback(() => chat.stop().catch(() => setHint("We couldn't stop the answer. Please try again.")));

  function send() {
    const {text, files, messageId, through} = edit ?? draft;
    const isGone = edit && !chat.messages.some(message => message.id === messageId);  // by another tab's edit
    if (isGone) onRefused({code: "not-replaceable", text, files});
    else sendMessage({text, files, messageId}, edit && {body: {through}});
    if (edit) setEdit();
    else setDraft(EMPTY_DRAFT);
  }

  function beginEdit(message) {  // with the present `through`, it can't drop a turn that arrives during the edit
    setEdit({text: textOf(message), files: filesOf(message), messageId: message.id, through: lastOwn.id});
    input.current.focus();
  }

  function force() {
    unforced.force();
    setUnforced();
  }

  return <>
    <div className="scroller" ref={scroller} tabIndex={0} role="log" aria-label="Messages" aria-busy={isBusy}>
      <div className="messages">
        {!last && <section className="welcome">
          <h2>How can we help?</h2>
          <div className="row">
            {SUGGESTIONS.map(text => <button key={text} onClick={() => sendMessage({text})}>{text}</button>)}
          </div>
        </section>}
        {chat.messages.map((message, index) => <Message key={message.id} message={message}
          isEdited={message.id === edit?.messageId} isLast={message === last} answers={!isBusy && answers}>
          {canReplace(message) && <button className="quiet" onClick={() => beginEdit(message)}>Edit</button>}
          {canRegenerate(message, index)
            && <button className="quiet" onClick={() => regenerate({messageId: message.id})}>Regenerate</button>}
        </Message>)}
        {isBusy && <div className="working" role="img" aria-label="Working" />}
      </div>
    </div>
    <footer>
      {chat.error && <Failure error={chat.error} awaitsStaff={awaitsStaff} onRetry={() => sendMessage()} />}
      {hint && <div role="alert" className="banner"><p>{hint}</p></div>}
      {edit && <div className="banner">
        <p>Saving replaces this message and all later ones.</p>
        <button onClick={() => { setEdit(); input.current.focus(); }}>Cancel</button>
      </div>}
      <Composer ref={input} value={edit ?? draft} onChange={edit ? setEdit : setDraft} onHint={setHint}
        action={edit ? "Save" : "Send"} canSend={Boolean(edit) || !awaitsStaff} onSend={send} onStop={isBusy && stop}
        onEscape={() => setEdit()} />
    </footer>
    {unforced && <Dialog title="Replace it anyway?" action="Replace" onConfirm={force}
      onClose={() => { giveBack(unforced); setUnforced(); }}>
      <p>The assistant has already acted for you. That won't be undone, and it may do the same again.</p>
    </Dialog>}
  </>;
}

function Failure({error, awaitsStaff, onRetry}) {
  const isLimited = error.message.includes('"status":429');
  return <div role="alert" className="banner failure">
    <p>{isLimited ? "You have reached a limit. Please try again later." : "Something went wrong."}</p>
    {awaitsStaff && !error.isUnsent  // only the approver can continue that turn
      ? <small>Our team has to look at it again.</small>
      : <button onClick={onRetry}>Retry</button>}
  </div>;
}
