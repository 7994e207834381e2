"""The example `progress_bar` in a real browser."""

from __future__ import annotations

import asyncio
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.ports import free_port
from tests.support.waiting import until
from tests.support.web_server import environment

from .harness import MARKS, PATIENCE_S

pytestmark = MARKS

EXAMPLE = Path(__file__).parents[2] / "examples" / "progress_bar"


@asynccontextmanager
async def serving(folder: Path, port: int) -> AsyncIterator[None]:
    """Run the example with its default journal, and check that it stops by itself and logs no warning."""
    log, variables = folder / "log", environment(folder)
    del variables["ZHERO_DATA_DIR"]
    with log.open("w") as output:
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "uvicorn", "--port", str(port), "app:app", cwd=folder, env=variables, stderr=output
        )
    try:
        await until(lambda: "Uvicorn running" in log.read_text())
        yield
    finally:
        server.terminate()
        try:
            await asyncio.wait_for(server.wait(), PATIENCE_S / 2)
        except TimeoutError:
            server.kill()
            raise
    assert not re.search(r"! |Traceback|ERROR", log.read_text()), log.read_text()


async def next_page_number(page: Page, after: int) -> int:
    """Wait until the bar shows a value other than `after` and 0, and return it."""
    value = await page.wait_for_function(
        "after => { const { value } = document.querySelector('progress'); return value !== after && value }", arg=after
    )
    return int(await value.json_value())


@pytest.mark.release
async def test_progress_bar_survives_reloads_of_the_page_and_the_server(browser: Browser, tmp_path: Path) -> None:
    folder, port = Path(shutil.copytree(EXAMPLE, tmp_path / "app")), free_port()
    page = await browser.new_page()
    label = page.locator("output")
    async with serving(folder, port):
        await page.goto(f"http://127.0.0.1:{port}/")
        await page.get_by_label("Pages").fill("100000")
        await page.get_by_role("button", name="Export").click()
        before = await next_page_number(page, 0)
        await page.reload()
        assert await next_page_number(page, before) > before
    before = await next_page_number(page, 0)
    async with serving(folder, port):
        assert await next_page_number(page, before) > before  # The browser has reconnected by itself.
        await page.get_by_role("button", name="Cancel").click()
        await expect(label).to_have_text("cancelled")
        await page.get_by_label("Pages").fill("2")
        await page.get_by_role("button", name="Export").click()
        await expect(label).to_have_text("exported 2 pages")
        await page.goto(f"http://127.0.0.1:{port}/#wrong")
        await expect(label).to_have_text("unknown job")
