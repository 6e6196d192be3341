"""An end user's drafts, which the browser keeps only as long as their tab."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.integration.http.test_page_turns import button, cashier, visit  # noqa: F401

pytestmark = [pytest.mark.integration]

# ruff: noqa: F811 - the imported fixtures


async def attach(page, file, size):
    file.write_bytes(bytes(size))
    await page.get_by_label("Attach files").set_input_files(file)
    await expect(button(page, f"Remove {file.name}")).to_be_visible()


async def test_what_the_tab_cannot_keep_is_named_after_a_reload_and_the_rest_stays(visit, tmp_path):
    page = await visit()
    box, warning = page.get_by_label("Message", exact=True), page.locator(".composer [role=alert]")
    await attach(page, tmp_path / "small.bin", 3)
    await attach(page, tmp_path / "large&amp;.bin", 4_500_000)
    await box.fill("Read these")
    for _ in range(2):
        await page.reload()
        await expect(warning).to_contain_text("large&amp;.bin")
        await expect(page.locator(".composer .chip")).to_have_text(["small.bin ×"])  # noqa: RUF001
        await expect(box).to_have_value("Read these")
    assert await page.evaluate("async () => [localStorage.length, await indexedDB.databases()]") == [0, []]
    await attach(page, tmp_path / "large&amp;.bin", 30)
    await expect(warning).to_have_count(0)


async def test_text_displaces_a_file_that_fills_the_storage_of_the_tab(visit, tmp_path):
    page = await visit()
    box, warning = page.get_by_label("Message", exact=True), page.locator(".composer [role=alert]")
    await attach(page, tmp_path / "full.bin", 3_920_000)
    await page.reload()
    await expect(button(page, "Remove full.bin")).to_be_visible()
    await box.fill("word " * 5_000)
    await page.reload()
    await expect(box).to_have_value("word " * 5_000)
    await expect(warning).to_contain_text("full.bin")
    await button(page, "OK").click()
    await page.reload()
    await expect(box).to_have_value("word " * 5_000)
    await expect(warning).to_have_count(0)


async def test_draft_whose_file_was_lost_is_cleared_if_its_message_has_arrived(worker, cashier, visit, tmp_path):
    await cashier.host(worker)
    page = await visit()
    box = page.get_by_label("Message", exact=True)
    await attach(page, tmp_path / "small.bin", 3)
    await box.fill("Read it")
    held = asyncio.Queue()
    await page.route("**/turns/*", held.put, times=1)
    await button(page, "Send").click()
    await (await held.get()).fetch()
    await page.evaluate(
        "Object.keys(sessionStorage).filter(key => / file /.test(key)).forEach(key => delete sessionStorage[key])"
    )
    await page.reload()
    await expect(page.locator(".message.user")).to_have_text("Read it")
    await expect(box).to_have_value("")
    await expect(page.locator(".losses")).to_have_count(0)
