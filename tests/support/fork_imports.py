"""What the fork servers import, and which of them a test's programs come from.

Importing the agent frameworks takes seconds. But the package patches those that it finds loaded, and they read some
variables only at their import, so only the tests in ``USERS_OF_FRAMEWORKS`` get servers that have them.
"""

from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

# Prefixes of the tests in tests/ whose programs import a framework and don't mind finding the others.
USERS_OF_FRAMEWORKS = (
    "compatibility/test_jobs_check.py",
    "compatibility/test_mixed_expenses.py",
    "compatibility/test_places_beside_",
    "compatibility/test_raised_tools_beside_0_9_0.py",
    "compatibility/test_scaling_beside_0_10_0.py",
    "compatibility/test_stored_since_",
    "compatibility/test_text_files_beside_0_9_0.py",
    "compatibility/test_tool_calls_beside_0_9_0.py",
    "compatibility/test_values_beside_0_9_0.py",
    "compatibility/test_waiting_work.py",
    "differential/test_",
    "integration/conversations/conformance/",
    "integration/conversations/functions/test_research_apps.py",
    "integration/conversations/test_keep_failed.py",
    "integration/conversations/test_stop_after_refund.py",
    "integration/examples/test_chat_backend.py",
    "integration/examples/test_examples.py::test_crash_test_of_an_app",
    "integration/test_forks.py::test_listed_test_gets",
)


class Imports(NamedTuple):
    """The modules that one kind of server has loaded."""

    libraries: tuple[str, ...]
    package: tuple[str, ...]

    def installed_libraries(self):
        return [name for name in self.libraries if find_spec(name.partition(".")[0])]

    def modules_in(self, source):
        """The package's modules that a release has. For any other, the editable install would supply today's."""
        paths = {name: Path(source, *name.split(".")) for name in self.package}
        return [name for name, path in paths.items() if path.is_dir() or path.with_suffix(".py").exists()]


PLAIN = Imports(
    libraries=("asyncio", "autogen_core", "cbor2", "msgspec", "rich.table", "sqlite3", "typer", "zeroconf", "zmq"),
    package=("zmqagents.runtime.runtime", "zmqagents.state.sqlite", "zmqagents.discovery.mdns", "zmqagents.cli.main"),
)
WITH_FRAMEWORKS = Imports(
    libraries=(
        *PLAIN.libraries,
        "agents",
        "autogen_agentchat.teams",
        "fastapi",
        "langchain.agents",
        "langchain_openai",
        "langgraph.graph",
        "psycopg",
        "pydantic_ai.models.openai",
        "redis.asyncio",
        "sqlalchemy.orm",
        "uvicorn",
    ),
    package=(*PLAIN.package, "zmqagents.conversations"),
)


def imports_for(item):
    """The kinds of server to try for a test's programs, best first. One refuses a program that shadows its modules."""
    if item.get_closest_marker("real_start"):
        return []
    if item.nodeid.removeprefix("tests/").startswith(USERS_OF_FRAMEWORKS):
        return [WITH_FRAMEWORKS, PLAIN]
    return [PLAIN]
