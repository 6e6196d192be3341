"""Clicks as a touch screen reports them: each counts as the first, however soon it follows another."""

import time
from contextlib import asynccontextmanager

DOUBLE_TAP_S = 0.1


@asynccontextmanager
async def tapping(target):
    """Yield a function that taps where ``target`` is now, so many seconds after the start.

    The events carry that time, however long the test takes between them.
    """
    await target.hover()
    box = await target.bounding_box()
    spot = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2, "button": "left", "clickCount": 1}
    browser = await target.page.context.new_cdp_session(target.page)
    start_s = time.time()

    async def tap(after_s=0.0):
        for kind in ("mousePressed", "mouseReleased"):
            await browser.send("Input.dispatchMouseEvent", {"type": kind, "timestamp": start_s + after_s, **spot})

    yield tap
    await browser.detach()


@asynccontextmanager
async def double_tap(target):
    """Tap before the block and after it. The block waits for what the first tap changes."""
    async with tapping(target) as tap:
        await tap()
        yield
        await tap(DOUBLE_TAP_S)
