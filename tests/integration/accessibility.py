"""axe-core's checks of a page in a browser."""

import asyncio
import subprocess

from tests.cache import cached
from tests.requirements import require_tool

VERSION = "4.14.1"


def install(folder):
    folder.mkdir()
    options = ["--prefix", folder, "--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
    subprocess.run([require_tool("npm"), "install", *options, f"axe-core@{VERSION}"], check=True)


async def contrast_violations(page):
    """One line for each element whose text has less contrast than WCAG AA demands."""
    folder = await asyncio.to_thread(cached, f"axe-core-{VERSION}", install)
    # Evaluated, because the pages' security policy forbids a script element with this content.
    await page.evaluate((folder / "node_modules/axe-core/axe.min.js").read_text())
    results = await page.evaluate("axe.run({runOnly: ['color-contrast'], preload: false})")
    assert results["passes"] or results["violations"], "axe found no text"
    return [
        f"{node['target']}: {node['any'][0]['message']}" for rule in results["violations"] for node in rule["nodes"]
    ]
