"""The workloads, with their contenders and goals."""

from __future__ import annotations

from dataclasses import dataclass

from . import backlog_measures, chat_measures, job_measures, measures, stores
from .contenders import JOB_QUEUES, MODEL_LIMIT, STORES
from .measures import AT_ONCE, ECHO_IN_FLIGHT, IN_FLIGHT, TEXT_SIZE, TURNS_AT_ONCE, Measure, MeasureAlone, Prepare
from .results import Better, Goal

MORE, LESS = Better.MORE, Better.LESS
OWN, CEILING, AUTOGEN = "zmqagents", "pyzmq", "autogen-grpc"
_LIMITED = ("zmqagents-per-process", "zmqagents-per-cluster")
_STREAMS = ("zmqagents-1000-streams", "zmqagents-100-streams")
_CALLED = (OWN, AUTOGEN, CEILING, "pyzmq-json", "grpc", "nats", "xoscar")


@dataclass(frozen=True)
class Row:
    """One workload."""

    name: str
    title: str
    """May name ``{nodes}`` and ``{agents}`` of the settings."""
    unit: str
    better: Better
    contenders: tuple[str, ...]
    how: Measure | None = None
    """Measures on a stage that is reused across rounds and rows."""
    prepare: Prepare | None = None
    how_alone: MeasureAlone | None = None
    """Measures with processes of its own."""
    goals: tuple[Goal, ...] = ()
    most_rounds: int = 1_000
    """For workloads that take long and vary little."""


_ALL = (
    Row(
        "calls",
        f"calls, {IN_FLIGHT} in flight, {TEXT_SIZE} characters",
        "calls/s",
        MORE,
        _CALLED,
        measures.calls,
        goals=(Goal(OWN, AUTOGEN, must=12, aim=15), Goal(OWN, "nats", must=1.5), Goal(OWN, CEILING, aim=1.0)),
    ),
    Row(
        "sequential",
        f"sequential calls, {TEXT_SIZE} characters, p50",
        "µs",
        LESS,
        _CALLED,
        measures.one_by_one,
        goals=(*(Goal(OWN, peer, must=1.0) for peer in ("nats", "grpc", "xoscar")), Goal(OWN, CEILING, aim=1.2)),
    ),
    Row(
        "at-once",
        f"{AT_ONCE:,} calls, all at once and 500 at a time, time for each",
        "µs",
        LESS,
        ("zmqagents-at-once", "zmqagents-500"),
        measures.at_once,
        goals=(Goal("zmqagents-at-once", "zmqagents-500", aim=1.1),),
    ),
    Row(
        "echo",
        f"echo of 1 MiB, {ECHO_IN_FLIGHT} in flight, one way counted",
        "MB/s",
        MORE,
        (OWN, "zmqagents-msgpack", AUTOGEN, CEILING, "pyzmq-copying", "pyzmq-json", "grpc", "nats", "xoscar"),
        measures.echo,
        # Compared with the copying variant, since delivering a message as an object copies its bytes at least once.
        goals=(Goal(OWN, "pyzmq-copying", aim=0.9), Goal("zmqagents-msgpack", "pyzmq-copying", aim=0.9)),
    ),
    Row(
        "parts",
        f"streamed parts, {TEXT_SIZE} characters each, beside sequential calls",
        "a second",
        MORE,
        ("zmqagents-streamed", OWN),
        measures.parts,
        goals=(Goal("zmqagents-streamed", OWN, aim=15),),
    ),
    Row(
        "part-delay",
        "time from send_part to the reader, beside half of a lone call",
        "µs",
        LESS,
        ("zmqagents-streamed", OWN),
        measures.delay_of_parts,
        goals=(Goal("zmqagents-streamed", OWN, aim=1.2),),
    ),
    Row(
        "stream-cpu",
        f"open streams, {chat_measures.PARTS_PER_S:,} parts a second in all, CPU of both sides per part",
        "µs",
        LESS,
        _STREAMS,
        chat_measures.cpu_per_part,
        goals=(Goal(*_STREAMS, must=1.3, aim=1.0),),
    ),
    Row(
        "stream-memory",
        "open streams, memory of both sides per stream",
        "KiB",
        LESS,
        _STREAMS,
        how_alone=chat_measures.memory_per_stream,
        goals=(Goal(*_STREAMS, must=1.3, aim=1.0),),
        most_rounds=1,
    ),
    Row(
        "limited-calls",
        f"calls, {IN_FLIGHT} in flight, with an uncontended limit and with none",
        "calls/s",
        MORE,
        ("zmqagents-limited", OWN),
        measures.calls,
        goals=(Goal("zmqagents-limited", OWN, must=0.85, aim=0.95),),
    ),
    Row(
        "limited-turns",
        f"{chat_measures.TURNS} persisted turns under a limit of {MODEL_LIMIT}, against model time / {MODEL_LIMIT}",
        "x ideal",
        LESS,
        _LIMITED,
        how_alone=chat_measures.limited_turns,
        goals=tuple(Goal(name, "", must=1.3, aim=1.05) for name in _LIMITED),
        most_rounds=1,
    ),
    Row(
        "turns",
        f"a turn of a remote AgentChat agent, {TURNS_AT_ONCE} at once, CPU of both sides",
        "µs",
        LESS,
        ("zmqagents-turns", "a2a"),
        measures.cpu_of_turns,
        goals=(Goal("zmqagents-turns", "a2a", aim=0.05),),
    ),
    Row(
        "curve",
        f"calls, {IN_FLIGHT} in flight, CURVE on and off",
        "calls/s",
        MORE,
        (OWN, "zmqagents-curve", CEILING, "pyzmq-curve"),
        measures.calls,
        goals=(Goal("zmqagents-curve", OWN, aim=0.8),),
    ),
    Row(
        "uvloop",
        f"calls, {IN_FLIGHT} in flight, asyncio's loop and uvloop",
        "calls/s",
        MORE,
        (OWN, "zmqagents-uvloop", CEILING, "pyzmq-uvloop"),
        measures.calls,
    ),
    Row(
        "relayed",
        f"calls, {IN_FLIGHT} in flight, direct and by a forwarder",
        "calls/s",
        MORE,
        (OWN, "zmqagents-relayed"),
        measures.calls,
        goals=(Goal("zmqagents-relayed", OWN, aim=0.6),),
    ),
    Row(
        "gateway",
        f"calls between AutoGen's gRPC workers, {IN_FLIGHT} in flight, on a gateway and on AutoGen's host",
        "calls/s",
        MORE,
        ("autogen-gateway", "gateway-mixed", AUTOGEN),
        measures.calls,
        goals=(Goal("autogen-gateway", AUTOGEN, aim=2.0), Goal("gateway-mixed", AUTOGEN, aim=2.0)),
    ),
    Row(
        "dotnet",
        f"calls, {IN_FLIGHT} in flight, answered by Python and by C#",
        "calls/s",
        MORE,
        (OWN, "zmqagents-dotnet"),
        measures.calls,
        goals=(Goal("zmqagents-dotnet", OWN, aim=1.5),),
    ),
    Row(
        "publish",
        "events to 4 processes, none lost",
        "delivered/s",
        MORE,
        (OWN, AUTOGEN, CEILING, "nats"),
        measures.publish,
        measures.prepare_publish,
        goals=(Goal(OWN, AUTOGEN, must=10, aim=15), Goal(OWN, CEILING, aim=1.0)),
    ),
    Row(
        "causal-calls",
        f"a handler's calls, {IN_FLIGHT} in flight, with and without causality, CPU",
        "µs",
        LESS,
        ("zmqagents-causal", "zmqagents-acausal"),
        measures.cpu_of_calls,
        goals=(Goal("zmqagents-causal", "zmqagents-acausal", must=1.1),),
    ),
    Row(
        "causal-events",
        "a handler's events to one process, with and without causality, CPU",
        "µs",
        LESS,
        ("zmqagents-causal", "zmqagents-acausal"),
        measures.cpu_of_events,
        goals=(Goal("zmqagents-causal", "zmqagents-acausal", must=1.1),),
    ),
    Row(
        "stop-when-idle",
        "from the last handler in another process to the return of stop_when_idle, slowest",
        "ms",
        LESS,
        ("zmqagents-causal",),
        measures.idle_latency,
        goals=(Goal("zmqagents-causal", "", must=100),),
    ),
    Row(
        "local",
        f"calls within a process, {IN_FLIGHT} in flight",
        "calls/s",
        MORE,
        ("zmqagents-local", "autogen-local"),
        measures.calls,
        goals=(Goal("zmqagents-local", "autogen-local", aim=8),),
    ),
    Row(
        "local-sequential",
        "sequential calls within a process, p50",
        "µs",
        LESS,
        ("zmqagents-local", "autogen-local"),
        measures.one_by_one,
    ),
    Row(
        "subscriptions",
        "one publish and its delivery, by other subscriptions in the table, CPU",
        "µs",
        LESS,
        ("zmqagents-10k-subscriptions", "zmqagents-10-subscriptions"),
        measures.publish_cost,
        measures.prepare_publish_cost,
        goals=(Goal("zmqagents-10k-subscriptions", "zmqagents-10-subscriptions", aim=1.0),),
    ),
    Row(
        "beside-subscriptions",
        "slowest call while a third process adds 10 subscriptions a second to its 10,000: more than at rest",
        "ms",
        LESS,
        ("zmqagents-beside",),
        measures.beside_subscriptions,
        goals=(Goal("zmqagents-beside", "", aim=5),),
    ),
    Row(
        "beside-large",
        "slowest small call of three processes while 100 MiB go from one to another",
        "ms",
        LESS,
        ("zmqagents-large",),
        measures.beside_large,
        goals=(Goal("zmqagents-large", "", aim=20),),
    ),
    Row(
        "start",
        "from start to the first response, both processes new, without imports",
        "s",
        LESS,
        (OWN, AUTOGEN),
        how_alone=measures.first_call,
        goals=(Goal(OWN, "", aim=0.2),),
    ),
    Row(
        "idle-cpu",
        "idle process in a cluster of {nodes}: CPU",
        "% of a core",
        LESS,
        (OWN,),
        how_alone=measures.idle_cpu,
        goals=(Goal(OWN, "", aim=0.3),),
        most_rounds=1,
    ),
    Row(
        "idle-memory",
        "idle process in a cluster of {nodes}: memory above import autogen_core, USS",
        "MiB",
        LESS,
        (OWN,),
        how_alone=measures.idle_memory,
        goals=(Goal(OWN, "", aim=10),),
        most_rounds=1,
    ),
    Row(
        "agent-memory",
        "{agents} live agents: memory for each beyond the agent itself",
        "KiB",
        LESS,
        ("zmqagents-agents",),
        how_alone=measures.agent_memory,
        goals=(Goal("zmqagents-agents", "", aim=0.5),),
        most_rounds=1,
    ),
    Row(
        "kept",
        f"calls, {IN_FLIGHT} in flight, each changes a state, on disk and in memory",
        "calls/s",
        MORE,
        ("zmqagents-kept", "zmqagents-forgetful"),
        measures.calls,
        goals=(Goal("zmqagents-kept", "zmqagents-forgetful", aim=0.6),),
    ),
    Row(
        "store-calls",
        "persisted calls in one process, beside release 0.1.0; the servers don't flush",
        "calls/s",
        MORE,
        tuple(name + suffix for name in STORES for suffix in ("", "-0.1.0")),
        how_alone=stores.calls,
        goals=tuple(Goal(name, f"{name}-0.1.0", must=0.9, aim=1.5) for name in STORES),
    ),
    *(
        Row(
            f"plain-{what}",
            f"{what} of agents that use no durable work, though there is a store, beside earlier releases",
            f"{what}/CPU s",
            MORE,
            ("store-sqlite", "store-sqlite-0.2.0", "store-sqlite-0.1.0"),
            how_alone=measure,
            goals=tuple(Goal("store-sqlite", f"store-sqlite-{old}", must=0.95, aim=1.0) for old in ("0.2.0", "0.1.0")),
        )
        for what, measure in (("calls", stores.plain_calls), ("events", stores.plain_events))
    ),
    Row(
        "store-appends",
        "written by the database for 1 KB appended to a state of 5 MB",
        "KB",
        LESS,
        STORES,
        how_alone=stores.appends,
        goals=tuple(Goal(name, "", must=500, aim=50) for name in STORES),
        most_rounds=1,
    ),
    Row(
        "store-export",
        "time to export {agents} agents, beside a tenth of them",
        "times",
        LESS,
        STORES,
        how_alone=stores.export,
        goals=tuple(Goal(name, "", must=12, aim=10) for name in STORES),
        most_rounds=1,
    ),
    Row(
        "store-unused",
        f"calls, {IN_FLIGHT} in flight, of agents without a state, with a store and without",
        "calls/s",
        MORE,
        ("zmqagents-store-unused", "zmqagents-no-store"),
        measures.calls,
        goals=(Goal("zmqagents-store-unused", "zmqagents-no-store", aim=1.0),),
    ),
    Row(
        "kept-sequential",
        "sequential calls: latency added by persistence beyond one disk flush",
        "ms",
        LESS,
        ("zmqagents-kept",),
        measures.kept_one_by_one,
        goals=(Goal("zmqagents-kept", "", aim=0.2),),
    ),
    Row(
        "saves",
        "states persisted in SQLite, by 64 callers and by one",
        "saves/s",
        MORE,
        ("zmqagents-saves", "sqlite-saves"),
        measures.saves,
        goals=(Goal("zmqagents-saves", "sqlite-saves", aim=25),),
    ),
    Row(
        "jobs",
        f"jobs from submit to result, {IN_FLIGHT} in flight, one worker process",
        "jobs/s",
        MORE,
        ("zmqagents-postgresql", "dbos", "zmqagents-redis", "celery"),
        job_measures.jobs,
        goals=(Goal("zmqagents-postgresql", "dbos", must=3, aim=10), Goal("zmqagents-redis", "celery", must=3, aim=10)),
    ),
    Row(
        "release-jobs",
        f"jobs from submit to result, {IN_FLIGHT} in flight, beside release 0.2.0",
        "jobs/s",
        MORE,
        tuple(name + suffix for name in JOB_QUEUES for suffix in ("", "-0.2.0")),
        job_measures.jobs,
        goals=tuple(Goal(name, f"{name}-0.2.0", must=1.3) for name in JOB_QUEUES),
    ),
    Row(
        "lone-job",
        "sequential jobs, beside persisted calls, on SQLite, p50",
        "µs",
        LESS,
        ("zmqagents-job", "zmqagents-kept"),
        measures.one_by_one,
        goals=(Goal("zmqagents-job", "zmqagents-kept", must=5, aim=3),),
    ),
    Row(
        "due",
        "{agents} reminders due at once: slowest unrelated call",
        "ms",
        LESS,
        ("zmqagents-due", "zmqagents-due-each"),
        how_alone=job_measures.due_at_once,
        goals=(Goal("zmqagents-due", "", must=250, aim=50), Goal("zmqagents-due-each", "", must=250, aim=50)),
        most_rounds=1,
    ),
    *(
        Row(
            name,
            title,
            "x",
            LESS,
            ("zmqagents-backlog",),
            how_alone=how,
            goals=(Goal("zmqagents-backlog", "", must=must, aim=aim),),
            most_rounds=1,
        )
        for name, title, how, must, aim in (
            (
                "backlog",
                "job latency beside another agent's backlog of 10 x {agents}",
                backlog_measures.beside_backlog,
                2,
                1.1,
            ),
            ("job-reads", "store reads per delayed job, 8 hosts against 1", backlog_measures.reads_per_job, 1.5, 1),
            (
                "job-restarts",
                "{agents} / 50 jobs running again after a kill, against 20",
                backlog_measures.restart_after_kill,
                10,
                3,
            ),
            (
                "idle-readers",
                "idle CPU with {agents} / 10 waiting readers, against 100",
                backlog_measures.idle_readers,
                3,
                1,
            ),
        )
    ),
    Row(
        "idle-agents",
        "{agents} unloaded agents: residual memory per agent",
        "B",
        LESS,
        ("zmqagents-idle-agents",),
        how_alone=measures.idle_agents,
        goals=(Goal("zmqagents-idle-agents", "", aim=1),),
        most_rounds=1,
    ),
    Row(
        "leaving",
        f"{{agents}} agents with {measures.STATE_SIZE} B of state leave for another process",
        "s",
        LESS,
        ("zmqagents-leaving",),
        how_alone=measures.leaving,
        goals=(Goal("zmqagents-leaving", "", aim=5),),
        most_rounds=1,
    ),
)

ROWS: dict[str, Row] = {row.name: row for row in _ALL}
