"""Tests of clusters with mixed versions: extra fields are accepted, and another protocol version is refused."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

import zhero
from tests.support.waiting import until
from zhero._system.errors import NotReached

pytestmark = pytest.mark.slow

CLUSTER = "versions-test"
TIMEOUT_S = 30.0
EXTRA_FIELDS_PATCH = """
from zhero._model.codec import encodings, records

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
import zhero._model.codec.frames

zhero._model.codec.frames.VERSION = 2
zhero._model.codec.frames._HEADER = b"zh" + bytes([2])
"""
NODE_PROGRAM = """
import asyncio, logging, sys
import zhero

logging.basicConfig(stream=sys.stdout, level=logging.WARNING, format="%(message)s")

@zhero.task
async def double(number: int) -> int:
    return 2 * number

async def main() -> None:
    async with zhero.Node([double], cluster="versions-test", name="other", solo_after=0.5) as node:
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
        async with zhero.Node([], cluster=CLUSTER, name="one", workers=0) as one:
            with other_build(EXTRA_FIELDS_PATCH):
                await until(lambda: any("double" in member.tasks for member in one.members()))
                jobs = await one.enqueue_many("double", [{"number": number} for number in range(200)])
                assert [await job.result(TIMEOUT_S) for job in jobs] == [2 * number for number in range(200)]
                assert not {reason for reason in (await one.stats()).dropped if "Wire" in reason}

    run(work())


def test_node_with_a_newer_protocol_version_cannot_join_and_both_nodes_log_why(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def has_noticed(node: zhero.Node) -> bool:
        return "version" in caplog.text and "WireVersion" in (await node.stats()).dropped

    async def work() -> None:
        async with zhero.Node([double], cluster=CLUSTER, name="one") as one:
            with other_build(NEXT_VERSION_PATCH) as child:
                reason = await wait_for_output(child, "rejected by peer")
                assert (
                    "protocol version 1, but this process supports 2" in reason or "uses protocol version 2" in reason
                )
                await until(lambda: has_noticed(one))  # Either node may detect the mismatch first.
                assert len(one.members()) == 1
                assert await (await double.on(one).enqueue(number=21)).result(TIMEOUT_S) == 42

    run(work())


@pytest.mark.release
def test_client_error_names_the_nodes_protocol_version() -> None:
    async def work() -> None:
        with other_build(NEXT_VERSION_PATCH) as child:
            await wait_for_output(child, "members 1")
            with pytest.raises(NotReached, match=r"version 1, but this process supports 2|uses protocol version 2"):
                async with zhero.Client(CLUSTER):
                    pass

    run(work())
