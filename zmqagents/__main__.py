"""``python -m zmqagents``: the command line where its script is not on the PATH."""

from __future__ import annotations

from zmqagents.cli.main import launch

if __name__ == "__main__":
    launch()
