"""Generates a reference page for each module that docs/api.md lists, and links to those pages."""

from __future__ import annotations

import re
from importlib import import_module

import zmqagents
from zmqagents.conversations.context import HOST_MEMBERS

_MODULE_ROW = re.compile(r"^\| `(zmqagents[\w.]*)` \|(.*)", re.MULTILINE)
# Where a name in help(...) is looked up. Errors come first, since the package's page only links to them.
_HELP_MODULES = ("zmqagents.errors", "zmqagents", "zmqagents.conversations", "zmqagents.testing", "zmqagents.http")

# Continues the package's automodule directive, and puts the constructors first.
_PACKAGE = """\
   :exclude-members: ZmqAgentRuntime, create_distributed_runtime, {excluded}

   Also exported here: {links}.

   .. autoclass:: ZmqAgentRuntime
      :members:

   .. autofunction:: create_distributed_runtime

Types used in Stats
-------------------

.. automodule:: zmqagents.runtime.telemetry.stats
   :members:
   :exclude-members: Stats, Figures, Asked
"""

# Continues the directive of zmqagents.conversations. The parentheses hide the arguments, which only the host passes.
_TURN_CONTEXT = f"""\
   :exclude-members: TurnContext

.. autoclass:: TurnContext()
   :members:
   :exclude-members: {", ".join(HOST_MEMBERS)}
"""


def _module_page(name: str, contents: str) -> str:
    """Return a page for the names in the module's row; for all names if it has none, or is the package itself."""
    members = [] if name == "zmqagents" else re.findall(r"`(\w+)`", contents)
    return f"{name}\n{'=' * len(name)}\n\n.. automodule:: {name}\n   :members: {', '.join(members)}\n"


def api_pages(overview: str) -> dict[str, str]:
    """Return the overview with links to the modules' pages, and those pages, by file name."""
    modules = dict(_MODULE_ROW.findall(overview))
    pages = {f"api/{name}.rst": _module_page(name, contents) for name, contents in modules.items()}
    # Sphinx allows one description per object, so re-exported names link to the page of their module.
    homes = {name: getattr(getattr(zmqagents, name), "__module__", None) for name in zmqagents.__all__}
    elsewhere = [name for name, home in homes.items() if home in modules]
    links = ", ".join(f":obj:`~{homes[name]}.{name}`" for name in elsewhere)
    pages["api/zmqagents.rst"] += _PACKAGE.format(excluded=", ".join(elsewhere), links=links)
    pages["api/zmqagents.conversations.rst"] += _TURN_CONTEXT
    entries = "\n".join(pages)
    linked = _MODULE_ROW.sub(r"| [`\1`](api/\1.rst) |\2", overview)
    return {**pages, "api.md": f"{linked}\n```{{toctree}}\n:hidden:\n\n{entries}\n```\n"}


def help_link(name: str) -> str:
    """Return ``help(name)`` as a link to the reference. Sphinx reports a name that the reference lacks."""
    target = re.sub(r"^runtime\b", "ZmqAgentRuntime", name)
    first = target.partition(".")[0]
    in_modules = (f"{module}.{target}" for module in _HELP_MODULES if hasattr(import_module(module), first))
    return f"[`help({name})`](#{next(in_modules, target)})"
