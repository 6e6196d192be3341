import {useEffect, useState} from "react";
import {Dialog} from "./Dialog.jsx";
import {request} from "./requests.js";
import {conversationsUrl} from "./useAgent.js";

const MAX_TITLE_CHARS = 200;  // the server's limit

async function loadChats(pages, after) {
  const {conversations, next} = await (await request(conversationsUrl + (after ? `?after=${after}` : ""))).json();
  const rest = next && pages > 1 ? await loadChats(pages - 1, next) : {chats: [], hasMore: Boolean(next)};
  return {...rest, chats: [...conversations, ...rest.chats]};
}

export function useChatList() {
  const [wanted, setWanted] = useState({pages: 1});
  const [loaded, setLoaded] = useState({chats: []});
  useEffect(() => {
    let isCurrent = true;
    const reloadSoon = () => setTimeout(() => isCurrent && setWanted({...wanted}), 3000);
    loadChats(wanted.pages).then(list => isCurrent && setLoaded(list), reloadSoon);
    return () => { isCurrent = false; };
  }, [wanted]);
  return {
    ...loaded,
    reload: () => setWanted(({pages}) => ({pages})),
    showMore: () => setWanted(({pages}) => ({pages: pages + 1})),
  };
}

export function Sidebar({list, currentId}) {
  const [renamed, setRenamed] = useState(), [deleted, setDeleted] = useState();

  async function rename(form) {
    const headers = {"Content-Type": "application/json"}, body = JSON.stringify({title: form.get("title").trim()});
    await request(`${conversationsUrl}/${encodeURIComponent(renamed.id)}`, {method: "PATCH", headers, body});
    list.reload();
  }

  async function remove() {
    await request(`${conversationsUrl}/${encodeURIComponent(deleted.id)}`, {method: "DELETE"});
    if (deleted.id === currentId) location.replace(location.pathname);
    else list.reload();
  }

  return <>
    <nav id="sidebar" popover="auto" aria-label="Chats">
      <a className="button" href={location.pathname}>New chat</a>
      <ul>
        {list.chats.map(chat => {
          const title = chat.title || "Untitled chat";
          return <li key={chat.id}>
            <a href={`?chat=${chat.id}`} aria-current={chat.id === currentId ? "page" : undefined}>{title}</a>
            <button className="quiet" aria-label={`Rename ${title}`} onClick={() => setRenamed(chat)}>Rename</button>
            <button className="quiet" aria-label={`Delete ${title}`} onClick={() => setDeleted(chat)}>Delete</button>
          </li>;
        })}
      </ul>
      {list.hasMore && <button className="quiet" onClick={list.showMore}>Show more</button>}
    </nav>
    {renamed && <Dialog title="Rename this chat" action="Save" onConfirm={rename} onClose={() => setRenamed()}>
      <input name="title" aria-label="Title" defaultValue={renamed.title} maxLength={MAX_TITLE_CHARS} required
        onFocus={event => event.target.select()} />
    </Dialog>}
    {deleted && <Dialog title="Delete this chat?" action="Delete" onConfirm={remove} onClose={() => setDeleted()}>
      <p>“{deleted.title || "Untitled chat"}” will be gone for good.</p>
    </Dialog>}
  </>;
}
