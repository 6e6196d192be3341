"""axe-core's checks of a page in a browser."""

import asyncio

from tests.support.npm import node_modules

VERSION = "4.14.2"


async def contrast_violations(page):
    """One line for each element whose text has less contrast than WCAG AA demands, in either colour scheme."""
    folder = await asyncio.to_thread(node_modules, f"axe-core-{VERSION}", [f"axe-core@{VERSION}"])
    # Evaluated, because the pages' security policy forbids a script element with this content.
    await page.evaluate((folder / "axe-core/axe.min.js").read_text())
    found = []
    for scheme in ("dark", "light"):
        await page.emulate_media(color_scheme=scheme)
        results = await page.evaluate("axe.run({runOnly: ['color-contrast'], preload: false})")
        assert results["passes"] or results["violations"], "axe found no text"
        nodes = [node for rule in results["violations"] for node in rule["nodes"]]
        found += (f"{scheme}, {node['target']}: {node['any'][0]['message']}" for node in nodes)
    return found
