"""Reloads in majority mode. The old and the new workers of a host overlap, which must give no minority a quorum."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(1, 1))
HOST_A, HOST_B, HOST_C = "abcdef", "mnopqr", "uvwxyz"
WEB = {letter: f"web-{number}" for number, letter in enumerate(HOST_A + HOST_B + HOST_C)}
"""The address of each worker. The tests name a worker by a letter, and a group of workers by a string."""

with_and_without_quorum = pytest.mark.parametrize("quorum", [3, 0])


def form(names: str, quorum: int, *, journals: bool = False) -> Script:
    limits = Limits(majority=True, quorum=quorum)
    script = Script(*WEB.values(), tasks=[QUICK], limits=limits, journals=journals, per_host=6)
    start(script, names)
    script.wait_until(lambda: with_quorum(script) == "".join(sorted(names)))
    script.wait(seconds=1.5)
    return script


def start(script: Script, names: str) -> None:
    for name in names:
        script.start(WEB[name])
        script.wait(seconds=0.2)


def stop(script: Script, names: str) -> None:
    for name in names:
        script.stop(WEB[name], within_s=0)


def cut_off(script: Script, host: str) -> None:
    for name in host:
        for other in sorted(WEB.keys() - {*host}):
            script.cut(WEB[name], WEB[other])


def with_quorum(script: Script) -> str:
    addresses = {node.address for node in script.simulation.live_nodes if node.engine.status.has_quorum}
    return "".join(letter for letter, address in WEB.items() if address in addresses)


def expect_quorum_only_on(script: Script, names: str) -> None:
    script.wait(seconds=4)
    script.expect(with_quorum(script) == names, f"P9: the nodes with a quorum are {with_quorum(script)!r}")


@pytest.mark.slow
@with_and_without_quorum
def test_cancelled_job_does_not_run_after_a_reload_of_the_smaller_side(quorum: int) -> None:
    script = form("abmno", quorum, journals=True)
    job = script.enqueue(WEB["a"], QUICK, delay_s=25)
    cut_off(script, HOST_A)
    script.wait(seconds=20)
    script.cancel(WEB["m"], job)

    start(script, "cd")
    script.wait(seconds=15)
    script.expect(not script.runs_of(job), "P9: a cancelled job has run", job)


@pytest.mark.release
@with_and_without_quorum
@pytest.mark.parametrize("after_s", variants([0, 4], in_ci=[4]))
def test_repeated_reloads_give_the_smaller_side_no_quorum(quorum: int, after_s: int) -> None:
    script = form("abmno", quorum)
    cut_off(script, HOST_A)
    script.wait(seconds=after_s)
    for old, new in ("ab", "cd"), ("cd", "ef"):
        start(script, new)
        expect_quorum_only_on(script, "mno")
        stop(script, old)
    expect_quorum_only_on(script, "mno")


@pytest.mark.release
@with_and_without_quorum
def test_reload_of_one_worker_at_a_time_gives_the_newer_half_no_quorum(quorum: int) -> None:
    script = form("mnab", quorum)
    cut_off(script, HOST_A)
    for old, new in "ac", "bd":
        stop(script, old)
        start(script, new)
    start(script, "ef")
    script.wait(seconds=4)
    script.expect(not {*with_quorum(script)} & {*HOST_A}, "P9: the newer half has a quorum")


@pytest.mark.release
def test_partition_during_a_reload_leaves_the_quorum_with_the_larger_side() -> None:
    script = form("abmno", 3)
    start(script, "cd")
    script.wait(seconds=2)
    cut_off(script, HOST_A)
    expect_quorum_only_on(script, "mno")


@pytest.mark.release
@with_and_without_quorum
def test_earlier_reload_leaves_a_host_no_further_votes(quorum: int) -> None:
    script = form("abmno", quorum)
    start(script, "cd")
    script.wait(seconds=2)
    stop(script, "ab")
    expect_quorum_only_on(script, "cdmno")

    cut_off(script, HOST_A)
    start(script, "ef")
    expect_quorum_only_on(script, "mno")


@pytest.mark.release
@with_and_without_quorum
def test_larger_side_keeps_its_quorum_through_a_reload(quorum: int) -> None:
    script = form("abmno", quorum)
    cut_off(script, HOST_A)
    start(script, "pqr")
    expect_quorum_only_on(script, "mnopqr")
    stop(script, "mno")
    expect_quorum_only_on(script, "pqr")


@with_and_without_quorum
def test_cluster_on_one_host_gets_its_quorum_back_after_kills(quorum: int) -> None:
    script = form("abc", quorum)
    script.kill(WEB["a"], WEB["b"])
    expect_quorum_only_on(script, "")
    start(script, "ab")
    expect_quorum_only_on(script, "abc")


@pytest.mark.release
def test_killed_member_keeps_its_vote_for_a_successor() -> None:
    script = form("abmno", 3)
    script.kill(WEB["o"])
    script.wait(seconds=15)
    cut_off(script, HOST_A)
    expect_quorum_only_on(script, "")
    start(script, "p")
    expect_quorum_only_on(script, "mnp")


@pytest.mark.release
@with_and_without_quorum
def test_new_host_replaces_one_that_has_failed_silently(quorum: int) -> None:
    script = form("mnoab", quorum)
    cut_off(script, HOST_B)
    script.kill(*[WEB[name] for name in "mno"])
    expect_quorum_only_on(script, "")
    for name in "uvw":
        start(script, name)
        script.wait(seconds=2)
    expect_quorum_only_on(script, "abuvw")
