"""Serves agents and conversations to any language: JSON routes with an OpenAPI document, the AI SDK, A2A and AG-UI.

::

    app = create_app(runtime, agents=["shop"], conversations=["support"], authenticate=user_of)

The app holds no state, so any replica serves any request.

It needs no message classes either: hosts describe their types, so a deploy of the workers needs none of the server.

Limits of the JSON routes:

- Bytes travel as Base64. Protobuf messages are not served.
- Clients don't get an exception's text, except for the reason why an attached file can't be read.
- While an edit is the ``active_turn`` or the ``failed_turn``, the history still has the turns to be dropped. The edit's
  ``replaces`` and ``through`` name them.
- ``?last=0`` omits the history. If the host's ``max_replaceable`` is above 1, a conversation lists the messages that
  can be edited as ``replaceable``.
- ``truncated`` marks an old turn that lacks some of its content. It is unrelated to ``cut_off``.
- A turn's ``/retry`` gets a 409 if the turn is no longer the last, was kept, or carried answers.
- A running turn sends no ``changed`` event. A failed or cancelled one may not send it.
- A stream of changes doesn't load its conversation. Its keep-alives come every 15 seconds, so a client that isn't a
  browser needs a longer read timeout.

Limits of the AI SDK's routes:

- Only the text and the files of a user's message are read. The page's own tools and edited arguments are not supported.
- The ``mediaType`` of a ``source-document`` is always ``application/octet-stream``.
- If a user of assistant-ui presses Stop before the answer begins, the message returns to the input box, even if the
  server keeps it.
- Unknown body fields and a message's ``metadata`` are ignored.
- Tool arguments arrive whole. A text's speaker is in its ``providerMetadata.zmqagents.source``.
- Resuming replays only the last answer. Reload the history for another tab's messages, or for an answer that was
  running ahead of a queued message.
- A turn that was dismissed without being kept stays in the history until the next one ends, but the model forgets it.
  A dismissal that keeps the turn removes its ``data-request``. Both set ``metadata.stopped``.
  The answer may then have no visible part. The model is told that the user has stopped a kept turn.
- Behind an unfinished turn, a message with ``dismiss`` dismisses nothing. It waits, and is refused if a request is open
  afterwards.
- The server withdraws streamed text after a worker's crash, or if a graph leaves that text out of its history. Version
  7 of the SDK updates the message in place. Version 6 reports an error, on which ``useAgent`` resumes the stream.
- The model may not remember text that Stop has cut off, although the page shows it.
- With ``keep_failed=False``, a new message still keeps a failed turn that was answering a request.
- A failed turn that a new message has kept also has ``metadata.stopped``.
- A turn counts as refused, and is left out of the history, if its own tool raises an error for which the server
  responds with a 409, such as ``JobConflictError`` or another conversation's ``InputRequiredError``.
- A ``max_history`` has to cover a message's turn and all turns that answer its requests.
- An answer uploads the assistant's whole message, so that one message has to fit into ``max_body_bytes``.
- A stopping server ends a stream after 15 seconds, with an error that names ``resumeStream()``.

Limits of A2A:

- Push notifications, gRPC and extended cards are not supported. A request without the version header counts as 0.3, and
  is refused.
- A resent message without ``contextId`` and ``taskId`` starts a new task once the client, not an approver, has answered
  or cancelled the first. Later resends refer to the new task.
- ``ListTasks`` without a ``contextId`` covers the user's 100 latest contexts, within ``retention_s``.
- If a response has no text, no requests and no typed output, its artifact ends with the turn's last text, such as the
  answer of a supervisor's worker.
- A stream sends the messages that aren't in the artifact only when the turn ends, as status updates.
- If the agent's output is ``{"a2a": "message"}``, ``SendMessage`` returns a message instead of a task.
- A failed task's ``history`` has its finished tool calls. Resending its message repeats none of them within
  ``retention_s``. Once the context's next message has kept them, the task stays failed.
- Binary files must have one of the card's ``media_types``, which come from the adapter or ``host``.

Limits of AG-UI:

- A page's edits to the shared state are discarded if they come with a retry, a dismissal, an answer to ``ask``, or an
  answer while a request waits for approvers. An interrupted subgraph or a parallel node may overwrite them. Validation
  drops undeclared fields.
- Editing a message restores the shared state that came with it. Of the user's later changes, only those made after the
  last turn stay.
- There are no predictive state updates: tool arguments arrive whole, and tools can return only state events.
- Clients send the whole thread each time. So a snapshot embeds files up to an eighth of ``max_body_bytes``, and links
  to the others. It adds the newest tool calls and reasoning up to another eighth.
- Once a page is over half of that size, a snapshot drops its oldest calls and turns, down to a quarter without files.
  It shortens a call that is over an eighth. A turn that is over half by itself loses its first messages, and its last
  text is cut if it must be. A call that waits for the page's answer is never cut to fit.
- Resuming an approval costs a snapshot, as does an unstreamed message before a streamed one. So does each run of a
  client that rewrites messages, as assistant-ui does with the spaces in JSON results.
- An edit's turn has a new id, which the conversation's ``active_turn`` names. If it fails before a tool has finished, a
  new message follows the original turns, and a snapshot shows them again. A failed turn's finished tools stay on the
  page.
- Cancelling all interrupts keeps their turn only if a tool has finished in it.
- Each run reads the whole history from the worker.
- A LangGraph node's or a team member's streamed message ends only with that speaker's next one, or with the turn.
- A stopping server ends a run after 15 seconds, with the code ``unavailable``.

Limits of both the AI SDK and AG-UI:

- ``through`` names only a page's last message. So a tab that doesn't follow changes can still drop another tab's edit
  of that message, or a turn that it has missed before it.
- In an abridged tool value, objects, lists and texts of JSON keep their shape, with shorter strings and lists inside. A
  ``data-request`` has all arguments.
- Behind a proxy, links to files get the browser's origin, or that of ``X-Forwarded-Host`` and ``X-Forwarded-Proto``.
"""

from zmqagents._extras import importing_extra

with importing_extra("http"):
    from zmqagents.http.access import user_key
    from zmqagents.http.app import create_app
    from zmqagents.http.page import chat_page
    from zmqagents.http.token_file import TokenFile

__all__ = ["TokenFile", "chat_page", "create_app", "user_key"]
