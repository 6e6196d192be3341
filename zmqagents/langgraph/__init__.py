"""Hosts compiled LangGraph graphs. ``zmqagents.conversations.host`` selects this adapter automatically for a graph.

**Checkpoints.** Of the graph's own checkpointer, only ``serde`` is used, and only for the graph's own values.
``TranscriptChannel`` is not supported. An in-place edit of the state is persisted, as with ``durability="exit"``, but a
retry loses it. The host's ``migrate`` gets the graph's state as a dictionary, without subgraphs and the keys that use a
``DeltaChannel``.

Without a state store, ``host`` refuses any checkpointer but an ``InMemorySaver``, a subclass that doesn't override
``put`` or ``aput``, or a wrapper that holds nothing else. With a store, it refuses an ``EncryptedSerializer``, which
would leave the history, the title, attached files and the turns' jobs readable. Conversations that are already stored
with one still need it. Keep it for them, and accept the plain text with ``host(..., adapter=Accepting)``::

    class Accepting(LangGraphAdapter):
        def lost_guarantee(self, *, has_store):
            return None

**Inner threads.** If a turn calls a graph with its own checkpointer and ``thread_id``, each checkpoint names the turn's
user and conversation, as digests in its metadata. A turn that shares neither gets a ``TypeError`` when it reads one. A
checkpoint that was written outside a turn has no owner. An agent of another framework has this protection only if
LangGraph is imported before ``host`` is called.

**Options.** The host's ``options`` can return ``context``, ``config``, ``interrupt_before`` and ``interrupt_after``.
Without a ``context``, the graph gets None, even if its ``context_schema`` has defaults. The run that resumes an
``interrupt`` gets the exchange's changes to the context, except where ``options`` returns another value than before. If
changed data can't be stored, the turn fails before its request opens.

**Keys of HTTP clients.** If a client's ``data`` has a state key that it may not set, the item stays in the text of the
message, and the host logs that once. In a graph without ``messages``, it fails the turn. The schemas that
``create_agent`` generates declare nothing. The argument and the result of an ``@entrypoint``, and an output that an
override of ``response_of`` builds, are public unless ``input_keys`` or ``output_keys`` narrow them. For a
``response_format``, ``output_keys`` takes the names of its fields, or ``"structured_response"`` for all. Lists that you
pass also apply under ``zmqagents dev``.

**Requests.** If an ``interrupt`` has a ``response_schema`` other than ``bool``, its request's ``arguments`` have
``value`` and ``response_schema``. The ``arguments`` of a breakpoint's request are the pending tool calls.

**Streaming.** A part's ``source`` is its node: ``model``, ``ask_clerk/model`` in a subagent, ``each[1]`` for a second
``Send``, or ``model #2`` for a node's second model. The event of ``dispatch_custom_event`` has ``name`` and ``data`` in
its ``data``. If a streaming model reports no tokens, the host warns; ``host(..., stream=False)`` avoids that.
If the stream of an invoked model ends inside a tool's arguments, the call is in ``invalid_tool_calls``, as without a
stream. That also holds with ``streaming=True``, but not in a thread that lacks the node's context variables. A node
that calls ``stream`` itself gets LangChain's chunks, whose sum completes the arguments, so it must check for the
model's token limit. The texts of the history that follow the last streamed one, such as an answer that a node has
written, stream whole when the graph ends or is interrupted.

**History.** A turn's texts are the agent messages that the root graph's ``messages`` has gained, by id.

- An agent message is an AI message, or a human message with a ``name``. Its last version is recorded.
- If ``response_of`` changes the text, or the graph has no ``messages``, only the response's text is recorded. If the
  response has no text, the streamed text stays.
- A removed message is withdrawn, unless a later one stays (trimming), or the step leaves no earlier message and adds no
  agent message (clearing). So a guardrail that empties ``messages`` must add its refusal.
- A turn that pauses or is stopped also has the messages of its unfinished subgraphs, and what its unfinished nodes have
  streamed themselves. A node that runs again after ``ask`` streams, and records, its text again.
- The response's text is recorded even if it is no new message, such as the result of a ``return_direct`` tool, or a
  draft that was just approved.
- Without ``add_messages``, a message may lack an id. It then counts as the nth with its content.
- Text from a failed attempt under a ``RetryPolicy`` stays in the stream, but never in the history.

**Retries.** A retry restores the recursion count, serializable ``UntrackedValue`` channels and changes to the data in
``runtime.context``, and skips no breakpoint. It repeats the following finished calls. The host logs them, and a
repeated tool gives a warning.

- The earlier calls of a node that makes several model or tool calls, such as ``create_agent`` with a fallback or a tool
  selector. Use ``Send`` or ``@task`` for each.
- The nodes of a graph with ``checkpointer=False``, ``durability="exit"`` or its own ``thread_id``.
- The nodes after a write that can't be serialized, or exceeds half of ``max_message_bytes``. Keep such values in the
  ``context`` or the ``store``.
- The last node that called a model and no tool, if the next node rejects the model's answer. A rejection is a JSON,
  validation or ``OutputParserException`` error, or a ``ValueError`` or ``KeyError`` whose message contains the answer.

**Removed nodes.** Answering a request of a renamed or removed node raises ``InvalidAnswerError``, and a retry that
would resume there fails. In a subgraph that wasn't added as a node, the run ends silently, as it does unhosted.

**Timelines.** An error that the graph handles itself, as with a ``RetryPolicy``, isn't marked. Log it in the node.

**CopilotKit.** Without ``input_keys=["copilotkit"]``, a graph gets no ``state["copilotkit"]["context"]``, and the host
logs a warning once. Each message of an HTTP client replaces its entries. An answer to a request leaves them as they
are, as does a message from Python without ``context={"context": [...]}``. The list ``actions`` is always empty.

**Changed questions.** If the node passes another value to ``interrupt`` after the answer, the graph asks again, and a
second change in a row raises ``QuestionChangedError``.

**Redaction.** ``PIIMiddleware`` sets ``nostream`` since LangChain 1.7; earlier versions stream unredacted text, and
record unredacted tool results.
"""

from zmqagents._extras import importing_extra

with importing_extra("langgraph"):
    from zmqagents.langgraph.adapter import LangGraphAdapter

__all__ = ["LangGraphAdapter"]
