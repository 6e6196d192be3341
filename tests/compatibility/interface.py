"""Prints the public interface of the zmqagents that it imports, one fact a line.

A later release may add facts, but not lose one. So what would break a caller by being added, such as a required
argument, is part of a single fact that lists all of its kind.

test_programs.py compares the facts with those of the previous release. Save a new release's on its commit::

    python -m tests.compatibility.interface | xz > tests/compatibility/interface.txt.xz
"""

import ast
import dataclasses
import inspect
import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import typer

import zmqagents
from zmqagents.cli.main import app
from zmqagents.config import VARIABLES
from zmqagents.forwarder.main import _parser

PACKAGE = Path(zmqagents.__file__).parent
MODULES = [
    "zmqagents",
    "zmqagents.agent_framework",
    "zmqagents.agentchat",
    "zmqagents.config",
    "zmqagents.conversations",
    "zmqagents.drop_in",
    "zmqagents.errors",
    "zmqagents.forwarder",
    "zmqagents.http",
    "zmqagents.langgraph",
    "zmqagents.migration",
    "zmqagents.openai_agents",
    "zmqagents.pydantic_ai",
    "zmqagents.state",
    "zmqagents.state.store",
    "zmqagents.testing",
]
DOCUMENTED = {"zmqagents.config": {"Placement", "RuntimeConfig"}}
"""The public names of the modules that also define internal ones."""
OPTIONAL = {
    "zmqagents.agent_framework": "agent_framework",
    "zmqagents.migration": "agent_framework",
    "zmqagents.openai_agents": "agents",
}
"""The modules whose framework may be missing."""
SPECIAL_METHODS = {"__aenter__", "__aexit__", "__aiter__", "__anext__", "__await__", "__enter__", "__exit__"}
CREATED_BY_THE_RUNTIME = {"BlockingJob", "BlockingStream", "Job", "Stream"}


def is_ours(value):
    return (getattr(value, "__module__", None) or "").startswith("zmqagents")


def of_function(name, function):
    if inspect.iscoroutinefunction(function):
        yield f"{name} is a coroutine function"
    required = []
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{name} takes {parameter.kind.description} arguments"
            continue
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield f"{name} takes {parameter.name}="
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{name} takes {parameter.name} at position {position}"
        if parameter.default is parameter.empty:
            required.append(parameter.name)
        elif isinstance(parameter.default, str | int | float | tuple | None):
            yield f"{name} defaults to {parameter.name}={parameter.default!r}"
    yield f"{name} requires {required}"


def of_class(name, cls):
    if issubclass(cls, BaseException):
        yield from (f"{name} is caught as {base.__name__}" for base in cls.__mro__)
    if hasattr(cls, "_fields"):
        yield f"{name} unpacks to {cls._fields}"
    if dataclasses.is_dataclass(cls):
        yield from (f"{name}.{field.name}" for field in dataclasses.fields(cls) if not field.name.startswith("_"))
    if is_ours(cls.__init__) and cls.__name__ not in CREATED_BY_THE_RUNTIME:
        yield from of_function(name, cls.__init__)
    for member in {member for base in cls.__mro__ if is_ours(base) for member in vars(base)}:
        if not member.startswith("_") or member in SPECIAL_METHODS:
            yield f"{name}.{member}"
            value = getattr(cls, member, None)
            if inspect.isroutine(value) and is_ours(value):
                yield from of_function(f"{name}.{member}", value)


def public_names(module):
    defined = [
        name
        for name, value in vars(module).items()
        if is_ours(value) and value.__module__.startswith(module.__name__) and not name.startswith("_")
    ]
    return DOCUMENTED.get(module.__name__) or {*getattr(module, "__all__", ()), *defined}


def of_module(module):
    for member in public_names(module):
        name, value = f"{module.__name__}.{member}", getattr(module, member)
        yield name
        if inspect.isclass(value):
            yield from of_class(name, value)
        elif inspect.isfunction(value):
            yield from of_function(name, value)


def of_command(name, command):
    required = sum(parameter.required for parameter in command.params)
    yield from (f"{name} requires at most {count} arguments" for count in range(required, len(command.params) + 1))
    for parameter in command.params:
        yield from (f"{name} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts) if flag.startswith("-"))
    for verb, subcommand in getattr(command, "commands", {}).items():
        yield from of_command(f"{name} {verb}", subcommand)


def literals(folder, pattern):
    """The string constants in a folder's source that match in full; a mention in a longer text doesn't count."""
    for path in folder.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if re.search(f'"{pattern}"', source):
            nodes = list(ast.walk(ast.parse(source)))
            fragments = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
            constants = (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in fragments)
            yield from (text for text in constants if re.fullmatch(pattern, text))


def is_available(module):
    """Whether the module's framework is installed."""
    return module not in OPTIONAL or find_spec(OPTIONAL[module]) is not None


def http_routes():
    """Each method and path of ``create_app``, with AG-UI and A2A. The names of path parameters are internal."""
    runtime = zmqagents.ZmqAgentRuntime(discovery="none")
    create_app = import_module("zmqagents.http").create_app
    app = create_app(runtime, agents=["agent"], conversations=["chat"], authenticate=lambda _: None)
    for route in app.routes:
        path = re.sub(r"\{\w+", "{", route.path)
        yield from (f"http route {method} {path}" for method in route.methods)


def facts():
    for module in filter(is_available, MODULES):
        yield from of_module(import_module(module))
    yield from http_routes()
    yield from of_command("zmqagents", typer.main.get_command(app))
    yield from (f"zmqagents-forwarder {flag}" for flag in _parser()._option_string_actions)
    yield from (f"variable {variable} sets {setting}" for setting, variable in VARIABLES.items())
    yield from (f"variable {name}" for name in (*VARIABLES.values(), *literals(PACKAGE, "ZMQAGENTS_[A-Z_]+")))
    yield from (f"telemetry {name}" for name in literals(PACKAGE / "runtime", r"zmqagents\.(?!runtime)[a-z_.]+"))
    for server in ("dashboard", "forwarder", "runner"):
        yield from (f"{server} route {route}" for route in literals(PACKAGE / server, "/[a-z]*"))


if __name__ == "__main__":
    print(*sorted(set(facts())), sep="\n")  # noqa: T201
