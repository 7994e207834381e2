"""Tests of runtime schedules with the released zhero 0.2.0: its journals, its clients, and mixed clusters."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.released import released_zhero
from tests.support.waiting import until_sync

TIMEOUT_S = 30.0
PROGRAM = """
import json, sys
from contextlib import ExitStack
from datetime import timedelta
import zhero

@zhero.task(announce=False)
def note(name: str) -> None:
    with open("runs", "a") as file:
        file.write(zhero.current().job_id + "\\n")

def plan(name, **timing):
    hub.plan_sync(name, "note", {"name": name}, **timing)

def plans():
    return {it.name: [it.paused, it.times, str(it.next_at), str(it.until)] for it in hub.plans_sync()}

name, data_dir = sys.argv[1:]
with ExitStack() as stack:
    if name == "client":
        hub = stack.enter_context(zhero.Client("upgrade-test"))
    else:
        hub = zhero.Node([note], cluster="upgrade-test", name=name, profile="fast", solo_after=0.5, data_dir=data_dir)
        hub.start()
        stack.callback(hub.stop)
    for line in sys.stdin:
        print(json.dumps(eval(line)), flush=True)
"""


class Program:
    """A node or a client in a child process, which evaluates the expressions that the test sends."""

    def __init__(self, stack: ExitStack, folder: Path, name: str, data_dir: str, variables: dict[str, str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, name, data_dir],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stack.enter_context((folder / "log").open("a")),
            text=True,
            env={**os.environ, **variables},
            cwd=folder,
        )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        self("None")

    def __call__(self, expression: str) -> Any:
        assert self.process.stdout is not None
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def stop(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_S) == 0


class Deployment:
    """Starts programs of both versions in one folder, and reads the runs that they have recorded."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack, self._folder = stack, folder
        self._released = released_zhero(folder / "released", "0.2.0")
        (folder / "runs").touch()

    def old(self, name: str, data_dir: str = "none") -> Program:
        return Program(self._stack, self._folder, name, data_dir, self._released)

    def new(self, name: str, data_dir: str = "none") -> Program:
        return Program(self._stack, self._folder, name, data_dir, {})

    def runs(self, name: str) -> list[str]:
        return [line for line in (self._folder / "runs").read_text().splitlines() if line.startswith(f"{name} ")]

    def wait_for_runs(self, name: str) -> None:
        seen = len(self.runs(name))
        until_sync(lambda: len(self.runs(name)) >= seen + 3)


def wait_for_members(node: Program, count: int) -> None:
    until_sync(lambda: node("sum(it.standing == 'alive' for it in hub.status_sync().members)") == count)


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(stack, tmp_path)
    log = (tmp_path / "log").read_text()
    assert "Traceback" not in log, log
    assert "! peer" not in log, log


CREATE = (
    "[plan('daily', cron='0 9 * * *', tz='Europe/Berlin', times=5), "
    "plan('trial', frequency=timedelta(hours=1), until=timedelta(days=3)), "
    "plan('paused', frequency=timedelta(hours=1))]"
)


@pytest.mark.parametrize("is_killed", [False, True])
def test_journal_of_the_previous_release_keeps_its_schedules(deployment: Deployment, is_killed: bool) -> None:
    old = deployment.old("node", "journal")
    old(CREATE)
    old("[hub.pause_plan_sync('paused'), plan('gone', frequency=100_000), hub.remove_plan_sync('gone')]")
    before = old("plans()")
    old("plan('often', frequency=100)")
    deployment.wait_for_runs("often")
    if is_killed:
        old.process.kill()
        old.process.wait()
    else:
        old.stop()
    new = deployment.new("node", "journal")
    deployment.wait_for_runs("often")
    new("hub.remove_plan_sync('often')")
    assert new("plans()") == before
    new(CREATE)
    assert new("plans()") == before
    new.stop()
    assert deployment.new("node", "journal")("[hub.pause_plan_sync('paused'), plans()][1]") == before


@pytest.mark.parametrize("owner_version", ["old", "new"])
def test_both_versions_manage_the_same_schedules(deployment: Deployment, owner_version: str) -> None:
    first, second = (deployment.old, deployment.new)[:: 1 if owner_version == "old" else -1]
    owner = first("owner")
    until_sync(lambda: owner("hub.is_owner"))
    callers = [owner, second("other")]
    wait_for_members(owner, 2)
    callers += [deployment.old("client"), deployment.new("client")]
    for creator, changer in zip(callers, [*callers[1:], callers[0]], strict=True):
        creator(CREATE)
        changer("hub.pause_plan_sync('paused')")
        before = creator("plans()")
        assert [name for name, (is_paused, *_) in before.items() if is_paused] == ["paused"]
        for caller in callers:
            caller(CREATE)
            assert (caller("plans()"), caller("len(hub.all_jobs_sync('runPlan'))")) == (before, 3)
        changer("hub.resume_plan_sync('paused')")
        assert creator("plans()['paused'][0]") is False
        changer("[hub.remove_plan_sync(name) for name in plans()]")
        assert [caller("plans()") for caller in callers] == [{}] * 4


@pytest.mark.parametrize("is_killed", [False, True])
def test_schedules_survive_an_owner_of_the_previous_release(deployment: Deployment, is_killed: bool) -> None:
    first = deployment.new("first")
    until_sync(lambda: first("hub.is_owner"))
    first(CREATE)
    first("[hub.pause_plan_sync('paused'), plan('gone', frequency=100_000), hub.remove_plan_sync('gone')]")
    before = first("plans()")
    first("[plan('once', frequency=100, times=1), plan('often', frequency=100)]")
    old = deployment.old("old")
    wait_for_members(first, 2)
    deployment.wait_for_runs("often")
    until_sync(lambda: not first("sum(it.degraded for it in hub.status_sync().members)"))
    if is_killed:
        first.process.kill()
    else:
        first.stop()
    until_sync(lambda: old("hub.is_owner"))
    deployment.wait_for_runs("often")
    last = deployment.new("last")
    wait_for_members(old, 2)
    deployment.wait_for_runs("often")
    old.stop()
    until_sync(lambda: last("hub.is_owner"))
    last("plan('once', frequency=100, times=1)")
    deployment.wait_for_runs("often")
    last("hub.remove_plan_sync('often')")
    assert last("plans()") == before
    assert len(deployment.runs("once")) == 1
    if not is_killed:  # a killed node's running job is repeated
        assert len(deployment.runs("often")) == len(set(deployment.runs("often")))
