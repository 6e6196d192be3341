"""Writes the compact payloads of generated messages, or reads them and prints what has arrived."""

import ast
import sys
from pathlib import Path

from tests.support.descriptions import described
from tests.support.tagged_unions import examples
from zmqagents.runtime.serialization.registry import PayloadRegistry

if __name__ == "__main__":
    action, path = sys.argv[1], Path(sys.argv[2])
    payloads, messages = PayloadRegistry(), examples(200)
    if action == "write":
        path.write_text(ascii([payloads.encode(message, {}, compact=True) for message in messages]))
    else:
        for message, payload in zip(messages, ast.literal_eval(path.read_text()), strict=True):
            hashed = payloads.encode(message, {})
            sys.stdout.write(f"{described(payloads.decode(*payload)) == described(message)} {hashed!a}\n")
