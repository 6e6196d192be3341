"""axe-core's checks of a page in a browser."""

import asyncio
import subprocess

from tests.support.cache import cached
from tests.support.requirements import require_tool

VERSION = "4.14.1"


def install(folder):
    folder.mkdir()
    options = ["--prefix", folder, "--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
    subprocess.run([require_tool("npm"), "install", *options, f"axe-core@{VERSION}"], check=True)


async def contrast_violations(page):
    """One line for each element whose text has less contrast than WCAG AA demands, in either colour scheme."""
    folder = await asyncio.to_thread(cached, f"axe-core-{VERSION}", install)
    # Evaluated, because the pages' security policy forbids a script element with this content.
    await page.evaluate((folder / "node_modules/axe-core/axe.min.js").read_text())
    found = []
    for scheme in ("dark", "light"):
        await page.emulate_media(color_scheme=scheme)
        results = await page.evaluate("axe.run({runOnly: ['color-contrast'], preload: false})")
        assert results["passes"] or results["violations"], "axe found no text"
        nodes = [node for rule in results["violations"] for node in rule["nodes"]]
        found += (f"{scheme}, {node['target']}: {node['any'][0]['message']}" for node in nodes)
    return found
