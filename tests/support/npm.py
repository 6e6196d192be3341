"""npm packages that tests install once, into the user's cache folder."""

import functools
import subprocess
import tempfile

from tests.support.cache import cached, is_cached
from tests.support.requirements import require, require_tool
from tests.support.timeouts import FACTOR

REGISTRY_TIMEOUT_S = 20 * FACTOR


def node_modules(name, packages):
    """The folder with these packages, which are cached under ``name``. Only the first use needs the registry."""

    def install(folder):
        folder.mkdir()
        options = ["--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
        subprocess.run([require_tool("npm"), "install", "--prefix", folder, *options, *packages], check=True)

    if not is_cached(name):
        # Without a network, `npm install` retries for minutes, and other processes would wait for the cache's lock.
        problem = registry_problem()
        require(problem is None, f"needs npm's registry to install {name}: {problem}")
    return cached(name, install) / "node_modules"


@functools.cache
def registry_problem():
    """Why the registry is unusable, or None. It looks up a package, since not every mirror answers ``npm ping``."""
    with tempfile.TemporaryDirectory() as empty:  # npm would fall back on its cache
        command = [require_tool("npm"), "view", "axe-core", "version", "--fetch-retries=0", "--cache", empty]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=REGISTRY_TIMEOUT_S, check=False)
        except subprocess.TimeoutExpired:
            return f"no answer within {REGISTRY_TIMEOUT_S:g} s"
    return " ".join(done.stderr.split())[:300] if done.returncode else None
