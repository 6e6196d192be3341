"""Chromium, for the tests of pages."""

import shutil

from tests.support.requirements import require_tool


def launch_chromium(playwright):
    """Prefers the headless shell, which has the same engine, but doesn't draw a browser's window around each page."""
    path = shutil.which("chromium-headless-shell") or require_tool("chromium")
    return playwright.chromium.launch(executable_path=path, args=["--no-sandbox"])
