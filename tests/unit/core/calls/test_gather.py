"""Tests of the replies that a node collects from other members."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.support.engine_cluster import Cluster, form_cluster
from tests.support.seeds import variants
from zhero._model.codec.for_engine import CODEC
from zhero._model.schema.exports import BeginExport
from zhero._model.schema.requests import (
    ActionResult,
    CancelJob,
    CountJobs,
    FindJob,
    GetStats,
    GetStatus,
    ListJobs,
    PeerResponse,
    Refusal,
    Refused,
)
from zhero._model.schema.values import TaskSpec


@pytest.mark.slow
@pytest.mark.parametrize("answer", [Refused(Refusal.TOO_LARGE, "the answer is too large to send"), ActionResult(True)])
@pytest.mark.parametrize("call", [GetStatus(), GetStats(), CountJobs(), ListJobs(), BeginExport(1), FindJob], ids=repr)
def test_unusable_reply_counts_as_a_missing_one(call: Any, answer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = form_cluster("a", "b", "c", slots=0)
    asking, deliver = cluster.peers["a"], cluster.deliver
    (job,) = asking.put("t")

    def replace_answers(sender: Any, endpoint: str, frame: Any) -> None:
        reliable = [
            replace(item, answer=answer) if sender.name == "b" and isinstance(item, PeerResponse) else item
            for item in frame.reliable
        ]
        deliver(sender, endpoint, replace(frame, reliable=reliable))

    monkeypatch.setattr(cluster, "deliver", replace_answers)
    merged: Any = asking.ask_and_wait(FindJob(job) if call is FindJob else call)
    assert merged.unreachable == ["b"]


def test_member_describes_only_itself() -> None:
    cluster = form_cluster("a", "b", "c")
    cluster.frames.clear()
    status: Any = cluster.peers["a"].ask_and_wait(GetStatus())
    replies: list[Any] = cluster.sent(PeerResponse)
    assert sorted([item.member.name for item in reply.answer.members] for reply in replies) == [["b"], ["c"]]
    assert [bool(item.tasks) for item in status.members] == [True] * 3


def test_cancellation_of_an_unstoppable_run_is_confirmed_only_when_a_backup_has_it() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=None)
    primary, backup = cluster.peers.values()
    (job,) = primary.put("t")
    cluster.until(lambda: bool(primary.runs))
    primary.do(partial(primary.engine.executor.handle_started, [job]))
    cluster.cut(primary.name, backup.name)
    ref = primary.ask(CancelJob(job))
    primary.do(partial(primary.engine.executor.handle_cannot_stop, job))
    cluster.run(50)
    assert ref not in primary.replies
    cluster.heal()
    cluster.until(lambda: ref in primary.replies)
    assert primary.replies[ref] == ActionResult(True, is_running=True)


def test_status_lists_a_cron_run_as_late_only_after_the_next_time_has_passed() -> None:
    cluster = Cluster()
    cluster.calendar = CODEC.calendar
    peer = cluster.start("a")
    peer.run_duration_ms = 10**9
    peer.define(TaskSpec("report", cron="* * * * * UTC"))
    cluster.until(lambda: bool(cluster.started_runs), 70_000)
    for is_late in (False, True):
        cluster.run(40_000)
        status: Any = peer.ask_and_wait(GetStatus())
        assert [(run.task, run.is_late, run.has_started) for run in status.unfinished_runs] == [
            ("report", is_late, True)
        ]


@pytest.mark.release
@pytest.mark.parametrize("is_recovery_node", variants([True, False], in_ci=[True]))
def test_returning_copy_of_a_shard_is_not_counted_again(is_recovery_node: bool) -> None:
    cluster = form_cluster("a", "b", "c", slots=0, disks=True)
    asking, killed = cluster.peers["a"], cluster.peers["b"]
    killed.put("t", 5)
    cluster.run(500)
    cluster.kill("b")
    cluster.run(10_000)
    cluster.start("d", "a", "c", slots=0, disk=killed.disk, is_recovery_node=is_recovery_node)
    refs: list[int] = []
    for _ in range(100):
        refs += [asking.ask(CountJobs()), asking.ask(GetStatus())]
        cluster.run(1)
    cluster.run(10_000)
    answers: list[Any] = [asking.replies[ref] for ref in refs]
    assert any(answer.unreachable == ["d"] for answer in answers)
    assert {answer.queues["global"] for answer in answers} == {5}
