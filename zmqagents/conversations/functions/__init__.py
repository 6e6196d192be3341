"""Records the agents that ordinary code runs: ``recorded`` in a job or a turn, and ``FunctionAdapter`` as a turn.

The function itself is no step. It runs in every replay, in its caller's task, so it may wait and be timed out like any
handler code. The adapters' hooks make the model calls and tool calls of its agents steps, as they do for the agents
that a hosted agent's tool runs.

*Rejected:* one step around the function. A deploy could not hand the job over between two model calls, ``jobs check``
could not look inside, and the calls of concurrent functions would not be replayed in their order.
"""
