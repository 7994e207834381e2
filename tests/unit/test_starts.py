"""With journals a job goes to its only backup together with its copy, and begins when the journal there has it."""

from __future__ import annotations

from functools import partial

import pytest

from tests.unit.cluster import WRITES_MS, Peer
from tests.unit.test_recovery import back, crash
from tests.unit.test_replication import backup_of, lends_all
from zhero.core.membership import membership
from zhero.core.schema.effects import Send, Start
from zhero.core.schema.journal import DiskFault
from zhero.core.schema.messages import Grant, Received
from zhero.core.schema.requests import Accepted, AwaitResult, Cancel, Did, Leave, Left
from zhero.core.schema.values import JobId

SLOW_MS = 300


def held(peer: Peer) -> list[JobId]:
    """What it has given to its executor."""
    return [run.job for run in peer.runs]


@pytest.mark.parametrize("count", [1, 3])
def test_it_begins_after_one_frame_and_one_write(count: int) -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    jobs = a.put("t", count)
    cluster.run(WRITES_MS)
    assert held(b) == []
    cluster.run(1)
    assert held(b) == jobs
    assert a.answer is None
    cluster.run(1)
    assert a.answer == Accepted(jobs)


def test_the_receipt_leaves_before_the_job_begins() -> None:
    """Else a job that blocks its loop would hold up its own enqueue."""
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes = False
    a.put("t")
    cluster.run(10)
    said, started = b.engine.persisted(1 << 40, b.clock_ms)
    assert isinstance(said, Send)
    assert [type(it) for it in said.frame.numbered] == [Received]
    assert isinstance(started, Start)


@pytest.mark.parametrize("slow", ["a", "b"])
def test_accepted_and_the_result_wait_for_both_journals(slow: str) -> None:
    cluster, a, _ = lends_all("a", "b", disks=True)
    cluster.peers[slow].writes_ms = SLOW_MS
    (job,) = a.put("t")
    ref = a.ask(AwaitResult(job))
    cluster.run(SLOW_MS - 1)
    assert ref - 1 not in a.replies
    assert ref not in a.replies
    assert bool(cluster.runs_of([job])) is (slow == "a")
    cluster.until(lambda: ref in a.replies)
    assert a.replies[ref - 1] == Accepted([job])


def test_what_has_begun_comes_back_from_the_journal_of_its_executor() -> None:
    cluster, a, _ = lends_all("a", "b", disks=True, works_ms=60_000)
    a.writes = False
    jobs = a.put("t")
    cluster.until(lambda: bool(cluster.runs_of(jobs)))
    crash(cluster, "a", "b")
    a = back(cluster, "a", "b")
    back(cluster, "b", "a")
    assert a.outcomes(jobs) == {"succeeded": 1}
    assert [it.run.attempt for it in cluster.runs_of(jobs)] == [1, 2]


def test_a_later_grant_passes_none_that_waits() -> None:
    cluster, a, b = lends_all("a", "b", disks=True, slots=2, works_ms=50)
    jobs = a.put("t", 3)
    cluster.until(lambda: len(held(b)) == 2)
    b.writes_ms = SLOW_MS
    jobs += a.put("t") + a.put("t")
    cluster.until(lambda: len(held(b)) == 5)
    assert held(b) == jobs


def test_one_that_waits_can_be_cancelled_and_the_others_wait_on() -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes_ms = SLOW_MS
    jobs = a.put("t", 3)
    ref = a.ask(Cancel(jobs[1]))
    cluster.run(10)
    assert held(b) == [jobs[1]]  # with a `Stop`
    cluster.until(lambda: ref in a.replies)
    assert a.replies[ref] == Did(True)
    assert a.outcomes(jobs) == {"succeeded": 2, "cancelled": 1}
    assert not cluster.repeats(jobs)


def test_it_begins_where_the_disk_turns_out_to_be_full() -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes = False
    jobs = a.put("t")
    cluster.run(10)
    b.do(partial(b.engine.persist_failed, DiskFault.FULL, "full"))
    assert held(b) == jobs


def test_it_begins_when_another_keeps_the_copy_in_place_of_a_stuck_disk() -> None:
    cluster, a, _ = lends_all("a", "b", "c", disks=True)
    stuck = backup_of(cluster, a)
    stuck.writes = False
    jobs = a.put("t") + a.put("t")
    assert any(isinstance(it, Grant) and it.after for it in cluster.said(Grant))
    assert a.outcomes(jobs) == {"succeeded": 2}
    assert held(stuck)
    assert not cluster.repeats(jobs)


def test_it_begins_once_where_its_home_dies_meanwhile() -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes_ms = SLOW_MS
    jobs = a.put("t", 2)
    cluster.run(1)
    cluster.kill("a")
    assert b.outcomes(jobs) == {"succeeded": 2}
    assert not cluster.repeats(jobs)


def test_it_does_not_begin_where_its_executor_was_given_up_while_it_stood_still() -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    jobs = a.put("t")
    cluster.run(1)
    b.stopped = True
    a.do(partial(a.engine.capacity, 1))
    cluster.until(lambda: bool(cluster.runs_of(jobs)), 30_000)
    b.stopped = False
    b.do(partial(b.engine.persisted, 1 << 40))
    assert held(b) == []
    cluster.run(5_000)
    assert not b.executing
    assert a.outcomes(jobs) == b.outcomes(jobs) == {"succeeded": 1}


def test_it_does_not_begin_at_a_node_that_has_left() -> None:
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes_ms = SLOW_MS
    jobs = a.put("t")
    cluster.run(1)
    assert isinstance(b.hear(Leave(0)), Left)
    a.do(partial(a.engine.capacity, 1))
    cluster.run(3 * SLOW_MS)
    assert cluster.shares(jobs) == {"a": 1}


def test_an_earlier_version_is_lent_nothing_before_its_receipt(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would begin at once."""
    monkeypatch.setattr(membership, "PROTOCOL", 1)  # as their beats say
    cluster, a, b = lends_all("a", "b", disks=True)
    b.writes_ms = SLOW_MS
    jobs = a.put("t")
    cluster.run(SLOW_MS)
    assert not cluster.said(Grant)
    assert a.outcomes(jobs) == {"succeeded": 1}
