"""The vectors of SPEC.md section 12.7, which the C# library runs too."""

import json
from pathlib import Path

import pytest

pytest.importorskip("cryptography")

from zmqagents.errors import RemoteProtocolError
from zmqagents.keys import curve_secret, forwarder_key, seal_secret
from zmqagents.transport.sealing import Seals

VECTORS = json.loads((Path(__file__).parents[2] / "vectors/seals/seals.json").read_text(encoding="utf-8"))


class Player:
    """A vector's node, whose clock and nonce are those of the current step."""

    def __init__(self, value):
        self.step = {}
        self.seals = Seals(
            bytes.fromhex(value["node"]),
            [seal_secret(key, value["cluster"]) for key in value["keys"]],
            wall_us=lambda: self.step["now_us"],
            random_bytes=lambda _: bytes.fromhex(self.step["nonce"]),
        )

    def seal(self, step):
        self.step = step
        return [part.hex() for part in self.seals.seal(step["path"], list(map(bytes.fromhex, step["parts"])))]

    def open(self, step):
        self.step = step
        parts = list(map(bytes.fromhex, step["parts"]))
        if not self.seals.is_sealed(parts):
            return "unsealed"
        try:
            opened = self.seals.open(parts)
        except RemoteProtocolError:
            return "refused"
        return "dropped" if opened is None else [part.hex() for part in opened]


def result_of(form, value):
    if form == "keys":
        key = forwarder_key(value["key"], value["cluster"])
        return {
            "forwarder key": key,
            "forwarder secret key": curve_secret(key, value["cluster"]).hex(),
            "seal secret": seal_secret(value["key"], value["cluster"]).hex(),
        }
    take = getattr(Player(value), form)
    return [take(step) for step in value["steps"]]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_vector_has_its_result(vector):
    assert result_of(vector["form"], vector["value"]) == vector["result"]
