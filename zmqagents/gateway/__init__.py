"""Lets AutoGen's own gRPC workers join a cluster unchanged (docs/other-languages.md). Needs the extra ``grpc``.

Limits:

- A silent disconnection is detected within 15 seconds. The worker's registrations stay in memory for 150 seconds.
- AutoGen's .NET runtime can't receive errors, so the gateway only logs a failed call.
- AutoGen's Python workers start a new trace for each event.
- Shutdown can take 16 seconds.
"""
