// The page shows the chat that its address names, so links, reloads and the Back button need no router.
import {generateId} from "ai";
import {StrictMode, useEffect, useState} from "react";
import {createRoot} from "react-dom/client";
import {Chat} from "./Chat.jsx";
import {Sidebar, useChatList} from "./Sidebar.jsx";
import {loadHistory} from "./useAgent.js";
import "./style.css";

function Page({id}) {
  const list = useChatList();
  const [{history, hasFailed}, setLoaded] = useState({});
  useEffect(() => {
    loadHistory(id).then(history => setLoaded({history}), () => setLoaded({hasFailed: true}));
  }, [id]);

  return <>
    <Sidebar list={list} currentId={id} />
    <main>
      <header>
        <button className="menu" popoverTarget="sidebar">Chats</button>
        <h1>{list.chats.find(chat => chat.id === id)?.title || "Support"}</h1>
      </header>
      {history && <Chat id={id} history={history} onChange={list.reload} />}
      {hasFailed && <footer><div role="alert" className="banner failure">
        <p>We couldn't load this chat.</p>
        <button onClick={() => location.reload()}>Retry</button>
      </div></footer>}
    </main>
  </>;
}

const id = new URLSearchParams(location.search).get("chat")?.match(/^[\w-]+$/)?.[0] ?? generateId();
window.history.replaceState(null, "", `?chat=${id}`);
createRoot(document.getElementById("root")).render(<StrictMode><Page id={id} /></StrictMode>);
