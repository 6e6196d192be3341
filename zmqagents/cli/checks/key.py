"""Checks of the cluster key: whether there is one, whether it is valid, and who else can read its file."""

from __future__ import annotations

import os

from zmqagents._secrets import masked
from zmqagents.cli.checks.findings import Finding, fail, ok, warn
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig, insecure_lan_from
from zmqagents.errors import ConfigError
from zmqagents.keys import check_key, is_self_chosen, readers_of
from zmqagents.user_key import key_file, user_key

CHECK = "key"


def check_cluster_key(target: Target) -> Finding:
    """Check whether the configured key is valid. The key itself is never shown."""
    try:
        keys = target.keys()
        for setting, key in keys.items():
            check_key(key, setting)
    except ConfigError as error:
        advice = "name the file that has the cluster's key; for a new cluster, generate one with `zmqagents keygen`"
        return fail(CHECK, str(error), advice)
    if not keys:
        return _check_user_key()
    if "cluster_key" not in keys:
        return fail(CHECK, "the second cluster key is set, but the first is not", "set ZMQAGENTS_CLUSTER_KEY too")
    path = target.key_file or os.environ.get("ZMQAGENTS_CLUSTER_KEY_FILE")
    readers = readers_of(path) if path else ""
    if readers:
        return warn(CHECK, f"{path} can be read or changed by {readers}", f"chmod 600 {path}")
    seen = "one" if len(keys) == 1 else "two, as during key rotation"
    if len(set(keys.values())) < len(keys):
        return warn(CHECK, "two, which are the same", "give the old and the new key, or remove the second")
    if any(map(is_self_chosen, keys.values())):
        return warn(CHECK, "self-chosen, so it may be guessable", "replace it with one from `zmqagents keygen`")
    return ok(CHECK, seen)


def _check_user_key() -> Finding:
    """Check what a process without a cluster key uses instead. This creates the user key, as joining would."""
    try:
        if insecure_lan_from(os.environ):
            return warn(
                CHECK,
                "none, and insecure_lan is set: nothing is encrypted, and whoever can connect can call every agent",
                "unset ZMQAGENTS_INSECURE_LAN in all processes; between machines, use a key from `zmqagents keygen`",
            )
        user_key()
    except ConfigError as error:
        return fail(CHECK, str(error), "correct what the error names")
    return ok(CHECK, f"the user key in {key_file()}: processes listen on loopback only, and admit only this user's")


def check_exposure(config: RuntimeConfig) -> Finding | None:
    """Return a warning if anybody on the network can connect, or else None."""
    exposed = config.exposed()
    if not exposed:
        return None
    addresses = ", ".join(map(masked, exposed))
    return warn(
        "exposure",
        f"insecure_lan is set and there is no key: whoever can connect to {addresses} can call every agent",
        "generate a key with `zmqagents keygen` and give it to all members",
    )
