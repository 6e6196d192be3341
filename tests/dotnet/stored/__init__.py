"""Stores that the DurableAgents of releases have really written, in the format of tests/compatibility/stored.

Each is written by a release's C# libraries and its sidecar, which then crashes. To add the stores of a release, run
``python -m tests.dotnet.stored.capture RELEASE``.
"""

from pathlib import Path

LIBRARIES = ("hosting", "plain")
"""With ZmqAgents.Hosting, System.Text.Json writes the states. Otherwise the built-in serializer does."""

CLUSTER = "stored-ledgers"
TEXT = 'thé "🍵"'


def path_of(release, library):
    return Path(__file__).with_name(f"{release}.{library}.json.xz")
