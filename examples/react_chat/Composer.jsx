import {convertFileListToFileUIParts} from "ai";
import {useRef} from "react";

const MAX_UPLOAD_CHARS = 4_000_000;  // of data URLs: about 3 MB of files, just below the server's default --max-body

export function Composer({ref, value, action, canSend, onChange, onSend, onStop, onEscape, onHint}) {
  const picker = useRef();
  const isReady = canSend && !onStop && Boolean(value.text.trim() || value.files.length);
  const setFiles = files => onChange(value => value && {...value, files});

  function submit(event) {
    event.preventDefault();
    if (isReady) onSend();
  }

  function onKeyDown(event) {
    if (event.nativeEvent.isComposing || event.keyCode === 229) return;  // an input method's key; 229 is for Safari
    if (event.key === "Enter" && !event.shiftKey) submit(event);
    if (event.key === "Escape") onEscape();
  }

  async function attach({target}) {
    const files = [...value.files, ...await convertFileListToFileUIParts(target.files)];
    target.value = "";  // or the same file couldn't be picked again
    const fits = files.reduce((sum, file) => sum + file.url.length, 0) <= MAX_UPLOAD_CHARS;
    onHint(fits ? undefined : "The files of a message may have 3 MB in all.");
    if (fits) setFiles(files);
  }

  return <form className="composer" onSubmit={submit}>
    <textarea ref={ref} aria-label="Message" placeholder="Write a message" rows={1} value={value.text}
      onChange={event => onChange({...value, text: event.target.value})} onKeyDown={onKeyDown} />
    <div className="row">
      <input ref={picker} type="file" multiple hidden onChange={attach} />
      <button type="button" className="quiet" onClick={() => picker.current.click()}>Attach</button>
      {value.files.map((file, index) => <button key={index} type="button" className="chip"
        aria-label={`Remove ${file.filename ?? "file"}`} onClick={() => setFiles(value.files.toSpliced(index, 1))}>
        {file.filename ?? "File"} ×
      </button>)}
      {onStop  // the second half of a double click on Send must not stop the answer
        ? <button key="stop" type="button" className="last" onClick={({detail}) => detail < 2 && onStop()}>Stop</button>
        : <button key="send" className="last primary" disabled={!isReady}>{action}</button>}
    </div>
  </form>;
}
