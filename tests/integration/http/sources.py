"""Long and hostile sources, and what a chat page must make of them."""

from playwright.async_api import expect

from zmqagents.conversations import Citation

SOURCES = (
    Citation("Returns and refunds", "https://shop.example/returns"),
    Citation("A very long title about teapots, " * 12 + "and cups", "https://help.shop.example/teapots"),
    Citation("<img src=x onerror=alert(1)> **bold** [a](https://a.example)", "https://bank.example@other.example/"),
    Citation("", "https://shop.example/" + "x" * 300),
    Citation("\u202efdp.exe", "https://" + "long." * 12 + "example/"),
    Citation("<script>alert(1)</script>", "javascript:alert(1)"),
    Citation("No address", "https://["),
    Citation("terms_" * 40 + ".pdf"),
)


async def expect_sources(page):
    listed = page.get_by_role("list", name="Sources")
    await listed.wait_for()
    await expect(listed.locator("li > :first-child")).to_have_text([one.title or one.url for one in SOURCES])
    links = [await link.get_attribute("href") for link in await listed.locator("a").all()]
    assert links == [source.url for source in SOURCES[:5]]
    await expect(listed.locator("small").nth(2)).to_have_text("other.example")
    for width in (1280, 390):
        await page.set_viewport_size({"width": width, "height": 800})
        assert await listed.evaluate("list => list.getBoundingClientRect().left + list.scrollWidth") <= width
