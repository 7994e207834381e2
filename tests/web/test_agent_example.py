"""The example `agent` in a real browser, through a reload of the page, a deploy and `kill -9`."""

import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.ports import free_port
from tests.support.waiting import until
from tests.support.web_server import environment

from .harness import MARKS, PATIENCE_S

pytest.importorskip("pydantic_ai")
pytestmark = MARKS

EXAMPLE = Path(__file__).parents[2] / "examples" / "agent"
ANSWERED = "the model has answered: "


class Server(ExitStack):
    """One process of the example at a time, with its default journal. All of them write to one log."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.port = Path(shutil.copytree(EXAMPLE, folder)), free_port()
        self.log = self.folder / "log"
        self.log.touch()

    async def start(self):
        variables, count = environment(self.folder), self.log.read_text().count("Uvicorn running")
        del variables["ZHERO_DATA_DIR"]
        command = [sys.executable, "-m", "uvicorn", "--port", str(self.port), "app:app"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, cwd=self.folder, env=variables, stdout=log, stderr=log)
        self.enter_context(self.process)
        self.callback(self.process.kill)
        await until(lambda: self.log.read_text().count("Uvicorn running") > count)

    async def restart(self, ending):
        getattr(self.process, ending)()
        await until(lambda: self.process.poll() is not None)
        await self.start()


@pytest.mark.release
async def test_page_ends_with_the_text_of_one_clean_run(browser: Browser, tmp_path: Path) -> None:
    page = await browser.new_page()
    conversation, patience_ms = page.locator("main"), 1_000 * PATIENCE_S

    async def say(text):
        await page.get_by_label("Message").fill(text)
        await page.get_by_role("button", name="Send").click()

    async def shows(text):
        await expect(conversation).to_contain_text(text, timeout=patience_ms)

    with Server(tmp_path / "app") as server:
        await server.start()
        await page.goto(f"http://127.0.0.1:{server.port}/")
        await say("Please refund order 7")
        await shows("I am sorry")
        await page.reload()
        await shows("You have paid 42.")
        await server.restart("kill")  # The model is in the middle of its second answer.
        await shows("Refund 42 for order 7?")
        await page.get_by_role("button", name="Approve").click()
        await shows("The manager has approved")
        await server.restart("terminate")  # The deploy lets the third answer finish.
        await say("Thanks")
        await say("bye")
        await expect(page.locator("output")).to_have_text("The conversation has ended.", timeout=patience_ms)
        shown = [" ".join(text.split()) for text in await conversation.locator("p").all_inner_texts()]
        await page.reload()
        await expect(conversation.locator("p")).to_have_text(shown)

    log = server.log.read_text()
    first, second, third, fourth = re.findall(f"{ANSWERED}(.*)", log)
    refund = ["Refund 42 for order 7?", "approved"]
    assert shown == ["Please refund order 7", f"{first} {second}", *refund, third, "Thanks", fourth, "bye"]
    assert log.count("paid back 42") == 1
    assert "Traceback" not in log, log
