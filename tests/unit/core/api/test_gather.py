"""Tests of the replies that a node collects from other members."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.support.engine_cluster import form_cluster
from zhero.core.schema.exports import BeginExport
from zhero.core.schema.requests import (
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
    primary.do(partial(primary.engine.handle_started, [job]))
    cluster.cut(primary.name, backup.name)
    ref = primary.ask(CancelJob(job))
    primary.do(partial(primary.engine.handle_cannot_stop, job))
    cluster.run(50)
    assert ref not in primary.replies
    cluster.heal()
    cluster.until(lambda: ref in primary.replies)
    assert primary.replies[ref] == ActionResult(True, is_running=True)
