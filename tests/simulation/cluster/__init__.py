"""Whole clusters of unchanged runtimes on one virtual clock, under faults from a seed. ``tools/simulate`` runs them.

A seed becomes a *plan*: settings, the stories of some users, and faults. The plan runs twice, with its faults and
without. Both runs must satisfy the oracle, finish all their work, and show the users the same results.

===============  ====================================================================================================
``kernel``       The clock, and an event loop for each process or thread. A killed process is never run again.
``network``      TCP and ZMTP: latency, partitions, heartbeat timeouts and refusals.
``store``        The product's SQL in memory, behind both kinds of engine, with outages, late writes and a replica.
``lent_file``    The same data as the file of ``state="cluster"``, and the rules of its borrowers' sessions.
``plan``         What a seed stands for, and the simpler plans that shrinking tries.
``fleet``        Workers and lenders under a supervisor, and clients.
``faults``       Injects a plan's faults, mostly between a chosen write and its response.
``incidents``    What the faults did, to whom and when, and which waivers follow.
``failovers``    What the oracle expects after a lagging replica has taken over.
``days``         Skips idle days, and checks the retention of every record.
``agents``       The application, in two releases. ``stories/`` has its users. Both use only the public API.
``office``       More of it: the examples of docs/steps.md, and the textbook workflows.
``stateless``      Stateless agents on unequal workers, and the rules on where their messages wait.
``movers``       Agents that queue and move, and the record of where their messages wait.
``research``     A recorded function, with a model client and a tool of AutoGen Core.
``oracle``       The rules, and the sentences of the manual that waive them.
``world``        One run.
``scenarios/``   Scripted runs, for what plans leave out: poison messages, bursts, rate limits and rollbacks.
``runner``       Runs plans and scenarios in forks of an interpreter with a fixed hash seed, and shrinks plans.
``comparison``   Tells a changed behaviour from a changed timing, for ``--compare``.
``internals``    The private names of the durable layer and the limiter that a run reads or overrides.
``mutants``      Planted bugs, which the simulation must find.
===============  ====================================================================================================

The product has two seams for this: ``_platform/environment.py`` and ``ZmqAgentRuntime._make_transport``. A run is
reproducible bit for bit. Each link and each process has its own random stream, so that removing one fault from a plan
leaves the rest of its run nearly as it was.

Not simulated: libzmq, Lua and PostgreSQL's statements, SQLite's locks, the previous release, and agent frameworks.
``tools/chaos`` and the integration tests cover those on real processes.

*Rejected:* existing virtual event loops. They share one loop between all nodes, so that a crash has to cancel tasks,
which runs their clean-up, or they shuffle ready callbacks, whose order asyncio guarantees and the scheduler relies on.
"""
