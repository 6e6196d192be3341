"""Which agent types C# processes host, and what these types lack. Errors and commands take their words from here.

A C# process is a quiet member (SPEC.md section 13). It hosts a plain agent under the agent's own type. For a
``DurableAgent`` it announces only ``TYPE.handlers``, and ``TYPE`` itself has no host until a sidecar serves it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from zmqagents.protocol.wire.ids import agent_type_of, short
from zmqagents.protocol.wire.records import Phase, Record

HANDLERS_SUFFIX = ".handlers"
"""The end of the type under which C# processes run the handlers of a ``DurableAgent``."""
HANDLERS_POLICY = "handlers-1"
"""The policy of that type. It names the format of an invocation."""
SIDECAR_COMMAND = "zmqagents run zmqagents.sidecar:setup"

_PLAIN = (
    "as a plain RoutedAgent, which lacks stored state, jobs, reminders, `forget`, `inspect` and message schemas."
    " A DurableAgent has all but the schemas"
)


@dataclass(frozen=True, slots=True)
class CSharpType:
    """An agent type whose handlers run in C#."""

    name: str
    hosts: tuple[str, ...]
    """The names of its C# processes, sorted."""
    is_durable: bool = False
    lacks_sidecar: bool = False

    def __str__(self) -> str:
        where = f"{self.name} is hosted in C# by {', '.join(self.hosts)}"
        if not self.is_durable:
            return f"{where}, {_PLAIN}"
        if self.lacks_sidecar:
            return f"{where}, as a DurableAgent, but no sidecar serves it: start one with `{SIDECAR_COMMAND}`"
        return f"{where}, as a DurableAgent"


def is_csharp(record: Record) -> bool:
    """Return whether the record is that of a C# process."""
    return record.quiet > 0


def refusal(action: str, agent_type: str, host: Record) -> str:
    """Return the text of an error for an action, such as "forget cart/1", that a C# host of the type can't take."""
    hosted = host.types.get(agent_type)
    if hosted is not None and hosted.policy == HANDLERS_POLICY:
        return f"can't {action}: this type only runs the C# handlers of {agent_type.removesuffix(HANDLERS_SUFFIX)}"
    return f"can't {action}: {CSharpType(agent_type, (_name_of(host),))}"


def csharp_types(records: Iterable[Record]) -> dict[str, CSharpType]:
    """Return the types that C# processes host, by name. Python processes may host a plain one too."""
    in_python: set[str] = set()
    plain: defaultdict[str, list[str]] = defaultdict(list)
    durable: defaultdict[str, list[str]] = defaultdict(list)
    for record in records:
        if not is_csharp(record):
            in_python.update(record.types, map(agent_type_of, record.pinned))
            continue
        host = _name_of(record)
        for name, hosted in record.types.items():
            if hosted.policy == HANDLERS_POLICY:
                durable[name.removesuffix(HANDLERS_SUFFIX)].append(host)
            else:
                plain[name].append(host)
    found = {name: CSharpType(name, tuple(sorted(hosts))) for name, hosts in plain.items()}
    for name, hosts in durable.items():
        found[name] = CSharpType(name, tuple(sorted(hosts)), is_durable=True, lacks_sidecar=name not in in_python)
    return found


def unfit_host(agent_type: str, records: Iterable[Record]) -> str | None:
    """Describe a quiet member whose announcement of the type doesn't count, as in a new implementation; else None."""
    for record in filter(is_csharp, records):
        handlers = record.types.get(agent_type + HANDLERS_SUFFIX)
        if handlers is not None and handlers.policy != HANDLERS_POLICY:
            return (
                f"{_name_of(record)} announces {agent_type}{HANDLERS_SUFFIX} with the policy {handlers.policy!r:.40},"
                f" but a sidecar serves only {HANDLERS_POLICY!r}"
            )
        if record.phase is Phase.JOINING and (handlers is not None or agent_type in record.types):
            return f"{_name_of(record)} announces it, but is still in the phase joining"
    return None


def _name_of(record: Record) -> str:
    return record.instance_id or short(record.node_id)
