"""The hashes of each dataclass that a job may pass to a step or send, and of messages with sets."""

import dataclasses
import enum
import hashlib

import msgspec

import zmqagents
from tests.compatibility.stored.scene import releases_from
from zmqagents.conversations import messages
from zmqagents.runtime.durable.replay.digests import digest_of_value
from zmqagents.runtime.serialization.registry import PayloadRegistry

RELEASES = releases_from("0.7.0")
HAS_STORE = False

SETTINGS = {"Concurrency", "Placement", "Retry", "RuntimeConfig"}
WITHOUT_EFFECT = {"ConversationPart", "ConversationQuery", "ConversationResponse", "ConversationView", "PeerInfo"}


class Tag(enum.Enum):
    """Unlike strings, these have one order in all processes, as if they had the same ``PYTHONHASHSEED``."""

    VIP, RUSH, GIFT = 1, 2, 3

    def __hash__(self):
        return self.value


@dataclasses.dataclass
class Charge:
    seats: set[int]
    tags: set[Tag]


def forms_of(message):
    """What a callee hashes. A release may add a form, but must still look up those of the earlier ones."""
    if hasattr(PayloadRegistry, "fingerprint"):  # up to 0.9.0
        return PayloadRegistry().fingerprint(message)[1:]
    from zmqagents.runtime.serialization import sameness

    return sameness.forms_of(message, PayloadRegistry())[1]


def instance_of(cls):
    """Its required fields hold their own names, whatever their type."""
    instance = object.__new__(cls)
    for field in dataclasses.fields(cls):
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        object.__setattr__(instance, field.name, field.name if default is dataclasses.MISSING else default)
    return instance


def samples():
    named = {**{name: getattr(zmqagents, name) for name in zmqagents.__all__}, **vars(messages)}
    for name, cls in named.items():
        if dataclasses.is_dataclass(cls) and name not in SETTINGS | WITHOUT_EFFECT:
            yield name, instance_of(cls), msgspec.to_builtins(instance_of(cls))
    for name, charge in {"Numbers": Charge({17, 4}, set()), "Tags": Charge({17, 4}, set(Tag))}.items():
        yield name, charge, charge


def lines(digest_of=digest_of_value):
    for name, sample, message in samples():
        # The first identifies a step, and a call in its caller. The second identifies a call in its callee.
        for form in forms_of(message):
            yield f"{name} {digest_of(sample).hex()} {hashlib.sha256(form).hexdigest()}"


async def begin(scene):
    (scene.folder / "hashes").write_text("\n".join(lines()))


async def finish(scene):
    released, current = (scene.folder / "hashes").read_text().splitlines(), set(lines())
    if zmqagents.__version__ != "0.13.0":  # a set of enums now has an order, and its old hash is looked up too
        from zmqagents.runtime.durable.replay.digests import earlier_digests_of_value

        current |= {line for line in lines(lambda one: next(earlier_digests_of_value(one))) if line.startswith("Tags ")}
    assert any(line.startswith("HistoryEntry ") for line in released)
    changed = [line.split()[0] for line in released if line not in current]
    assert not changed, "put the new field last, with a default, and list its class in hashed_classes.py"
