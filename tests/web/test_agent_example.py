"""The example `agent` in a real browser, through a reload of the page, a deploy and `kill -9`."""

import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.ports import free_port
from tests.support.waiting import until
from tests.support.web_server import environment

from .harness import MARKS, PATIENCE_S

pytestmark = [*MARKS, pytest.mark.skipif(not find_spec("pydantic_ai"), reason="pydantic_ai is not installed")]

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
        await shows("The manager has decided")
        await server.restart("terminate")  # The deploy lets the third answer finish.
        await say("Thanks")
        await say("bye")
        await expect(page.locator("output")).to_have_text("The conversation has ended.", timeout=patience_ms)
        shown = [" ".join(text.split()) for text in await conversation.locator("p").all_inner_texts()]
        await page.reload()
        await expect(conversation.locator("p")).to_have_text(shown)

    log = server.log.read_text()
    first, second, third, fourth = re.findall(f"{ANSWERED}(.*)", log)
    refund = ["Refund 42 for order 7: approved"]
    assert shown == ["Please refund order 7", f"{first} {second}", *refund, third, "Thanks", fourth, "bye"]
    assert log.count("paid back 42") == 1
    assert "Traceback" not in log, log


@pytest.mark.release
async def test_page_handles_parallel_approvals_and_a_long_conversation(browser: Browser, tmp_path: Path) -> None:
    page, errors = await browser.new_page(), []
    page.on("pageerror", lambda error: errors.append(error))
    questions, entries = page.locator(".question"), page.locator("main p")

    async def say(text):
        await page.get_by_label("Message").fill(text)
        await page.get_by_role("button", name="Send").click()

    with Server(tmp_path / "app") as server:
        with (server.folder / "stand_in.py").open("a") as stand_in:
            stand_in.write("WORD_S = 0\n")
        await server.start()
        await page.goto(f"http://127.0.0.1:{server.port}/#unknown")
        await expect(page.locator("output")).to_contain_text("does not exist")
        await page.get_by_role("link", name="Start a new conversation").click()

        asked = ["Refund 8 and 9", "Are you there? 👩\u200d💻", *["Hello"] * 21]
        await say(asked[0])
        await expect(page.locator(".approval")).to_have_count(2)
        await say(asked[1])
        await entries.filter(has_text="order 9?").get_by_role("button", name="Approve").click()
        await expect(page.locator(".decision")).to_have_text("Refund 54 for order 9: approved")
        await page.reload()
        await expect(page.locator("aside")).to_have_text(f"Waiting: {asked[1]}")
        await entries.filter(has_text="order 8?").get_by_role("button", name="Decline").click()
        for text in [*asked[2:], "bye"]:
            await say(text)
        await expect(page.locator("output")).to_have_text("The conversation has ended.")
        await expect(questions).to_have_text([*asked, "bye"])
        await expect(page.locator(".decision")).to_have_text([re.compile("8: declined"), re.compile("9: approved")])
        await expect(page.locator(".answer")).to_have_count(len(asked) + 1)
        shown = await entries.all_inner_texts()
        await page.reload()
        await expect(entries).to_have_text(shown)

        await page.get_by_role("link", name="Start a new conversation").click()
        await say("Hello again")
        await expect(questions).to_have_text(["Hello again"])
    assert (errors, re.findall(r"paid back \d+", server.log.read_text())) == ([], ["paid back 54"])
