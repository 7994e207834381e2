"""Tests of clusters with mixed versions: extra fields are accepted, and another protocol version is refused."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.released import released_zhero
from zhero.errors import NotReached

CLUSTER = "versions-test"
TIMEOUT_S = 30.0
PREVIOUS_VERSION = "0.2.0"
"""The oldest release that may share a cluster with this build. Its log lines have the old wording."""
EXTRA_FIELDS_PATCH = """
from zhero.codec import encodings, records

# Imitate a later build of this protocol version: each record has two more fields, and each table one more column.
# Encoders are compiled on first use. Discard those that were compiled during the import.
records._record.cache_clear()
field_getter, table = encodings._field_getter, encodings.table

def rows_with_more(names):
    rows = field_getter(names)
    return lambda value: [*rows(value), {"new": [1]}, None]

def table_with_more(*args):
    form = table(*args)
    return form._replace(pack=lambda value: [*form.pack(value), [1] * len(value)] if value else [])

encodings._field_getter, encodings.table = rows_with_more, table_with_more
"""
NEXT_VERSION_PATCH = """
import zhero.codec.frames

zhero.codec.frames.VERSION = 2
zhero.codec.frames._HEADER = b"zh" + bytes([2])
"""
NODE_PROGRAM = """
import asyncio, logging, sys
import zhero

logging.basicConfig(stream=sys.stdout, level=logging.WARNING, format="%(message)s")

@zhero.task
async def double(number: int) -> int:
    return 2 * number

async def main() -> None:
    async with zhero.Node([double], cluster="versions-test", name="other", profile="fast", solo_after=0.5) as node:
        members = 0
        while True:
            found = sum(member.standing == "alive" for member in node.members())
            if found != members:
                members = found
                print(f"members {members}", flush=True)
            await asyncio.sleep(0.05)

asyncio.run(main())
"""


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@contextmanager
def other_build(patch: str) -> Generator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-u", "-c", patch + NODE_PROGRAM], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as child:
        try:
            yield child
        finally:
            child.kill()


async def wait_for_output(child: subprocess.Popen[str], text: str) -> str:
    assert child.stdout is not None
    async with asyncio.timeout(TIMEOUT_S):
        while line := await asyncio.to_thread(child.stdout.readline):
            if text in line:
                return line
    raise AssertionError(f"the process exited without printing {text!r}")


def run(work: Any) -> None:
    asyncio.run(asyncio.wait_for(work, 3 * TIMEOUT_S))


def test_newer_node_with_extra_message_fields_joins_and_runs_jobs() -> None:
    async def work() -> None:
        async with zhero.Node([], cluster=CLUSTER, name="one", profile="fast", workers=0) as one:
            with other_build(EXTRA_FIELDS_PATCH) as child:
                await wait_for_output(child, "members 2")
                jobs = await one.enqueue_many("double", [{"number": number} for number in range(200)])
                assert [await job.result(TIMEOUT_S) for job in jobs] == [2 * number for number in range(200)]
                assert not {reason for reason in (await one.stats()).dropped if "Wire" in reason}

    run(work())


def test_node_with_a_newer_protocol_version_cannot_join_and_both_nodes_log_why(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def work() -> None:
        async with zhero.Node([double], cluster=CLUSTER, name="one", profile="fast") as one:
            with other_build(NEXT_VERSION_PATCH) as child:
                reason = await wait_for_output(child, "rejected by peer")
                assert (
                    "protocol version 1, but this process supports 2" in reason or "uses protocol version 2" in reason
                )
                async with asyncio.timeout(TIMEOUT_S):  # Either node may detect the mismatch first.
                    while "version" not in caplog.text or "WireVersion" not in (await one.stats()).dropped:
                        await asyncio.sleep(0.05)
                assert len(one.members()) == 1
                assert await (await double.on(one).enqueue(number=21)).result(TIMEOUT_S) == 42

    run(work())


def test_client_error_names_the_nodes_protocol_version() -> None:
    async def work() -> None:
        with other_build(NEXT_VERSION_PATCH) as child:
            await wait_for_output(child, "members 1")
            with pytest.raises(NotReached, match=r"version 1, but this process supports 2|uses protocol version 2"):
                async with zhero.Client(CLUSTER):
                    pass

    run(work())


CRON_PROGRAM = """
import logging, sys
import zhero

logging.basicConfig(stream=sys.stdout, level=logging.INFO, format="%(message)s")
tasks = []
if "cron" in sys.argv:
    from zhero.runtime import cron

    cron.next_occurrence_ms = lambda text, after_ms: (after_ms // 1000 + 1) * 1000  # One occurrence per second.

    @zhero.task(cron="* * * * *", announce=False)
    def minutely() -> None:
        print("occurrence", zhero.current().number, flush=True)

    tasks.append(minutely)
node = zhero.Node(tasks, cluster="versions-test", name=sys.argv[1], profile="fast", solo_after=0.5)
node.start()
sys.stdin.read()
node.stop()
"""


class NodeProcess:
    """A node in a child process, and its output.

    Args:
        folder: The working directory, which comes first on Python's import path.
    """

    def __init__(self, stack: ExitStack, folder: Path, *words: str, **variables: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-u", "-c", CRON_PROGRAM, *words],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **variables},
            cwd=folder,
        )
        self.lines: list[str] = []
        reader = threading.Thread(target=self._read)
        reader.start()
        stack.callback(reader.join)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line.rstrip())

    def wait_for_line(self, prefix: str, after: int = 0) -> None:
        """Wait for an output line that starts with `prefix`."""
        deadline = time.monotonic() + TIMEOUT_S
        while not any(line.startswith(prefix) for line in self.lines[after:]):
            assert time.monotonic() < deadline, (prefix, self.lines)
            time.sleep(0.02)

    @property
    def occurrences(self) -> list[int]:
        return [int(line.split()[1]) for line in self.lines if line.startswith("occurrence ")]


def test_cron_schedule_survives_on_an_older_node_that_does_not_define_the_task(tmp_path: Path) -> None:
    released = released_zhero(tmp_path / "released", PREVIOUS_VERSION)
    with ExitStack() as stack:
        first = NodeProcess(stack, tmp_path, "first", "cron")
        first.wait_for_line("occurrence")
        old = NodeProcess(stack, tmp_path, "old", **released)
        first.wait_for_line("· member joined node=old")
        for _ in range(3):  # Let the old member replicate the schedule.
            first.wait_for_line("occurrence", after=len(first.lines))
        first.process.kill()
        old.wait_for_line("· owner old")
        last = NodeProcess(stack, tmp_path, "last", "cron")
        last.wait_for_line("· member joined node=old")
        assert old.process.stdin is not None
        old.process.stdin.close()
        last.wait_for_line("occurrence")
        last.wait_for_line("occurrence", after=len(last.lines))
        cut = first.occurrences[-1:]  # The kill may have come before this run's finish was replicated.
        occurrences = first.occurrences + [number for number in last.occurrences if number not in cut]
        assert occurrences == sorted(set(occurrences))
        assert not [line for line in first.lines + last.lines if "version is not supported" in line]
        assert not [line for line in old.lines if line.startswith(("! peer", "Traceback"))]


def test_tasks_can_be_paused_and_scheduled_when_the_leader_runs_the_previous_release(tmp_path: Path) -> None:
    released = released_zhero(tmp_path / "released", PREVIOUS_VERSION)

    async def work(old: NodeProcess) -> None:
        async with zhero.Node([double], cluster=CLUSTER, name="new", profile="fast", data_dir="none") as node:
            await asyncio.to_thread(old.wait_for_line, "· joined new")
            assert await node.pause("double") == []
            job = await node.enqueue("double", {"number": 21})
            assert (await node.job(job.id)).state == "ready"
            await node.resume("double")
            assert await job.result(TIMEOUT_S) == 42
            assert not node.is_owner
            await node.plan("often", "double", {"number": 1}, frequency=1000)
            assert [plan.name for plan in await node.plans()] == ["often"]
            assert old.process.stdin is not None
            old.process.stdin.close()
            async with asyncio.timeout(TIMEOUT_S):
                while not node.is_owner:
                    await asyncio.sleep(0.05)
            await node.plan("rarely", "double", {"number": 1}, frequency=100_000)
            assert sorted(plan.name for plan in await node.plans()) == ["often", "rarely"]

    with ExitStack() as stack:
        old = NodeProcess(stack, tmp_path, "old", **released)
        old.wait_for_line("· owner old")
        run(work(old))
        assert not [line for line in old.lines if line.startswith(("! peer", "Traceback"))]


def test_member_older_than_the_previous_release_causes_a_warning(tmp_path: Path) -> None:
    released = released_zhero(tmp_path / "released", "0.1.0")
    with ExitStack() as stack:
        new = NodeProcess(stack, tmp_path, "new")
        new.wait_for_line("· owner elected node=new")
        NodeProcess(stack, tmp_path, "old", **released)
        new.wait_for_line("! member version is not supported node=old")
        assert any("is not supported" in line and " version=0.1.0: " in line for line in new.lines)


REQUEST: ContextVar[str] = ContextVar("request", default="")


@zhero.task
async def requested_by() -> str:
    return REQUEST.get()


def test_jobs_that_carry_context_variables_run_in_a_mixed_version_cluster(tmp_path: Path) -> None:
    released = released_zhero(tmp_path / "released", PREVIOUS_VERSION)

    async def work(old: NodeProcess) -> None:
        tasks, carry = [requested_by], zhero.Carry(REQUEST)
        async with zhero.Node(
            tasks, cluster=CLUSTER, name="new", profile="fast", data_dir="none", middleware=[carry]
        ) as node:
            await asyncio.to_thread(old.wait_for_line, "· joined new")
            REQUEST.set("17")
            jobs = [await requested_by.enqueue() for _ in range(20)]  # The old member is their backup.
            assert {await job.result(TIMEOUT_S) for job in jobs} == {"17"}
            for delay_s in (0.01, 60):  # The old member is their primary.
                jobs.append(await requested_by.options(run_in=delay_s).enqueue())
            assert await jobs[-2].result(TIMEOUT_S) == "17"
            assert old.process.stdin is not None
            old.process.stdin.close()
            async with asyncio.timeout(TIMEOUT_S):
                while not node.is_owner:
                    await asyncio.sleep(0.05)
            assert (await jobs[-1].view()).state == "delayed"

    with ExitStack() as stack:
        old = NodeProcess(stack, tmp_path, "old", **released)
        old.wait_for_line("· owner old")
        run(work(old))
        assert not [line for line in old.lines if line.startswith(("! peer", "Traceback"))]
