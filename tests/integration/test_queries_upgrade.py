"""Tests of searches, reasons and groups of failures in a cluster that still has a 0.2.0 node."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import zhero
from tests.support.released import released_zhero

pytestmark = pytest.mark.anyio

CLUSTER = "queries-upgrade"
OLD_NODE = """
import contextlib, sys
import zhero

@zhero.task
async def old_mail(to):
    raise OSError(f"SMTP has no mailbox {to}")

node = zhero.Node([old_mail], cluster="queries-upgrade", name="old", profile="fast", data_dir="none")
node.start()
for to in ("ann@example.com", "bob@example.com"):
    with contextlib.suppress(zhero.JobFailed):
        old_mail.enqueue_soon(to).result_sync(20)
node.pause_sync("old_mail")
old_mail.enqueue_soon("cy@example.com").wait_accepted()
flow = zhero.Flow("site", id="site")
flow.add(old_mail.options(run_in=3600), "later")
flow.enqueue_soon().wait_accepted()
print("ready", flush=True)
sys.stdin.read()
"""


@zhero.task
async def new_mail() -> None: ...


async def test_old_and_new_nodes_answer_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    env = {**os.environ, **released_zhero(tmp_path / "released", "0.2.0")}
    command = [sys.executable, "-c", OLD_NODE]
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
        try:
            assert old.stdout is not None
            assert old.stdout.readline() == "ready\n"
            async with zhero.Node([new_mail], cluster=CLUSTER, profile="fast", data_dir="none") as node:
                async with asyncio.timeout(30):
                    while len(await node.failed_jobs()) < 2:
                        await asyncio.sleep(0.02)
                await check_answers(node, env)
        finally:
            old.kill()


async def check_answers(node: zhero.Node, old_env: dict[str, str]) -> None:
    await node.pause(new_mail)
    await node.enqueue(new_mail)
    waiting = (await node.all_jobs(stage="waiting")).values()
    assert {job.name: job.reason and job.reason.kind for job in waiting} == {
        "old_mail": "unknown",
        "new_mail": "paused",
    }
    assert not await node.all_jobs(stage="retrying")
    assert len(await node.search("@example.com")) == 3
    workflow = await node.workflow("site")
    assert (workflow.name, workflow.steps, workflow.is_complete) == ("site", (), False)
    (group,) = await node.failure_groups()
    assert await node.discard_failed(error=group.error) == group.count == 2
    command = [sys.executable, "-m", "zhero", "jobs", "--name", "new_mail", "--json", "--cluster", CLUSTER]
    for member in node.members():
        listed = await asyncio.to_thread(
            subprocess.run, [*command, "--join", member.endpoint], env=old_env, capture_output=True, timeout=60
        )
        assert [job["state"] for job in json.loads(listed.stdout)] == ["ready"], listed.stderr
