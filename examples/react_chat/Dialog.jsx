import {useEffect, useId, useRef, useState} from "react";

// A modal form. It closes once onConfirm has succeeded; the browser handles Escape and the focus.
export function Dialog({title, action, onConfirm, onClose, children}) {
  const dialog = useRef(), titleId = useId();
  const [hasFailed, setHasFailed] = useState(false);
  useEffect(() => dialog.current.showModal(), []);

  async function submit(event) {
    event.preventDefault();
    try {
      await onConfirm(new FormData(event.target));
      dialog.current?.close();
    } catch {
      setHasFailed(true);
    }
  }

  return <dialog ref={dialog} aria-labelledby={titleId} onClose={onClose}>
    <form onSubmit={submit}>
      <h2 id={titleId}>{title}</h2>
      {children}
      {hasFailed && <p role="alert" className="banner failure">That didn't work. Please try again.</p>}
      <div className="row end">
        <button type="button" onClick={() => dialog.current.close()}>Cancel</button>
        <button className="primary">{action}</button>
      </div>
    </form>
  </dialog>;
}
