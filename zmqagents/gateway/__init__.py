"""Lets AutoGen's own gRPC workers join a cluster unchanged (docs/other-languages.md). Needs the extra ``grpc``.

Limits:

- A silent disconnection is detected within 15 seconds. The worker's registrations stay in memory for 150 seconds, and a
  .NET worker resumes if it reconnects in that time.
- AutoGen's .NET runtime can't receive errors, so the gateway only logs a failed call, and the worker keeps waiting.
- AutoGen's Python workers start a new trace for each event.
- Shutdown gives running calls 5 seconds, and can take 16. Allow a grace period of 20 seconds.
- An agent type belongs to one worker per gateway, since a worker delivers each event to all its subscribed agents, and
  two workers would handle it twice. For the same reason, don't share a type between a ``ZmqAgentRuntime`` and a worker
  that hosts other subscribers of the same topic.
- AutoGen's protocol carries errors as strings, and no cancellation.
- ``broker_url="grpc://..."`` names a forwarder, not a gateway.
"""
