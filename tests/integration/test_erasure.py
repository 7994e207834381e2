"""Three processes with separate directories: an erased tenant is in no file, even of a node that was killed."""

import asyncio
import contextlib
import re
import shutil
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import zhero
from tests.support import erasure_app
from tests.support.markers import files_with
from tests.support.waiting import PATIENCE_S, until
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.tags import tag_headers
from zhero._runtime.storage.inbox.files import Inbox

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

ERASED, KEPT = "ERASED", "KEPT"
KINDS = {
    *erasure_app.SIZES,
    *[
        "tag",
        "header",
        "id",
        "finished",
        "unique",
        "delayed",
        "ready",
        "result",
        "error",
        "checkpoint",
        "step",
        "child",
    ],
    *["message", "output", "stream", "history", "workflow", "plan", "schedule", "inbox", "conversation"],
}
"""The kinds of data that reach a file. Progress does not, but the search would find it too."""


class Nodes:
    def __init__(self) -> None:
        self.processes: dict[str, asyncio.subprocess.Process] = {}

    async def start(self, name: str) -> None:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(sys.executable, "app.py", name, stdin=pipe, stdout=pipe)
        self.processes[name] = process
        assert await asyncio.wait_for(process.stdout.readline(), PATIENCE_S) == b"started\n"

    async def create_data(self, name: str) -> None:
        for tenant in (ERASED, KEPT):
            self.processes[name].stdin.write(f"{tenant}\n".encode())
            assert await asyncio.wait_for(self.processes[name].stdout.readline(), PATIENCE_S) == b"created\n"

    async def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        await process.communicate()


@pytest.fixture
async def nodes(tmp_path, monkeypatch) -> AsyncIterator[Nodes]:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    shutil.copy(erasure_app.__file__, "app.py")
    nodes = Nodes()
    yield nodes
    for name in [*nodes.processes]:
        await nodes.kill(name)


def tags_of(tenant: str) -> dict[str, str]:
    return {"tenant": f"{tenant}-tag"}


def write_to_inbox(name: str, task: str) -> None:
    for tenant in (ERASED, KEPT):
        job = JobId(time.time_ns()), encode({"text": f"{tenant}-inbox"}, "params")
        call = Enqueue(task, [job], carried=tag_headers((*tags_of(tenant).items(),)))
        Inbox(Path("data", name)).write(call, time.time_ns())


def stored_kinds(tenant: str, *names: str) -> dict[str, set[str]]:
    """Return which kinds of a tenant's data each file of these nodes contains."""
    kinds = {}
    for file in files_with(tenant, *[Path("data", name) for name in names]):
        try:
            found = re.findall(rf"{tenant}-?({'|'.join(KINDS)})?", file.read_text("latin-1"))
        except FileNotFoundError:
            continue
        kinds[str(file)] = set(found)
    return kinds


def has_every_kind(tenant: str) -> bool:
    return set().union(*stored_kinds(tenant, *"abc").values()) >= KINDS


async def contents(client: zhero.Client, tenant: str) -> dict[str, dict[str, object]]:
    tags = tags_of(tenant)
    return {
        "jobs": {job: view.params for job, view in (await client.all_jobs(tags=tags)).items()},
        "failed": {job: view.error for job, view in (await client.failed_jobs(tags=tags)).items()},
        "plans": {plan.name: plan.params for plan in await client.plans() if plan.tags == tags},
    }


@pytest.mark.parametrize("victim", ["a", pytest.param("c", marks=pytest.mark.release)])  # The owner is "a".
async def test_erased_tenant_is_in_no_file_and_the_other_tenant_is_whole(nodes, victim):
    survivors = [name for name in "abc" if name != victim]
    await nodes.start("a")
    await asyncio.gather(nodes.start("b"), nodes.start("c"))
    async with zhero.Client() as client:

        async def has_members(count: int) -> bool:
            return len((status := await client.status()).members) == count and not status.silent

        await until(lambda: has_members(3))
        await asyncio.gather(*map(nodes.create_data, "abc"))
        write_to_inbox(survivors[0], "task_of_a_later_deploy")
        await until(lambda: has_every_kind(ERASED) and has_every_kind(KEPT))
        kept, history = await contents(client, KEPT), await client.history(tags=tags_of(KEPT), limit=1_000)
        assert all(len(items) >= 3 for items in (*kept.values(), history))

        await nodes.kill(victim)
        write_to_inbox(victim, "echo")
        report = await client.erase(tags=tags_of(ERASED))
        assert stored_kinds(ERASED, *survivors) == {}
        assert report.silent == (victim,)
        assert stored_kinds(ERASED, victim)

        Path("runs").write_text("")
        await nodes.start(victim)
        await until(lambda: has_members(3))
        await until(lambda: f"{KEPT}-inbox" in Path("runs").read_text())
        with contextlib.suppress(AssertionError):  # The next line shows what is left.
            await until(lambda: not stored_kinds(ERASED, *"abc"))
        assert stored_kinds(ERASED, *"abc") == {}
        assert ERASED not in Path("runs").read_text()
        assert await contents(client, ERASED) == {"jobs": {}, "failed": {}, "plans": {}}

        assert await contents(client, KEPT) == kept
        entries = {entry.id for entry in await client.history(tags=tags_of(KEPT), limit=1_000)}
        assert entries >= {entry.id for entry in history}
        assert len(Inbox(Path("data", survivors[0])).entries()) == 1
        for name in "abc":
            await erasure_app.note.send(f"{KEPT}-conversation-{name}", "last", hub=client)
            result = await client.result(f"{KEPT}-conversation-{name}", PATIENCE_S)
            assert result == [f"{KEPT}-step", f"{KEPT}-child", f"{KEPT}-message", "last"]
