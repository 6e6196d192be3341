"""Prints the hashes of an instance of each dataclass that a job may pass to a step or send."""

import dataclasses
import hashlib

import msgspec

import zmqagents
from zmqagents.conversations import messages
from zmqagents.runtime.durable.replay.digests import digest_of_value
from zmqagents.runtime.serialization.registry import PayloadRegistry

SETTINGS = {"Concurrency", "Placement", "Retry", "RuntimeConfig"}
WITHOUT_EFFECT = {"ConversationPart", "ConversationQuery", "ConversationResponse", "ConversationView", "PeerInfo"}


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
            yield name, instance_of(cls)


if __name__ == "__main__":
    for name, sample in samples():
        # The first identifies a step, and a call in its caller. The second identifies a call in its callee.
        _, payload = PayloadRegistry().fingerprint(msgspec.to_builtins(sample))
        print(name, digest_of_value(sample).hex(), hashlib.sha256(payload).hexdigest())  # noqa: T201
