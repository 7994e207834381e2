"""Tests of the screen that `zhero top` renders."""

from __future__ import annotations

from dataclasses import replace

from zhero._cli.top import Sample, render_screen
from zhero._model.views.models import ClusterView, MemberView, StatsView
from zhero._model.views.problems import find_problems
from zhero._model.views.queues import QueueView

WEB_1 = MemberView("00", "web-1", "tcp://127.0.0.1:7040", 42, "0.1.0", True, 8, 3, ("add",))
WEB_2 = replace(WEB_1, id="01", name="web-2", owner=False, busy=0, lagging=True, silent_ms=1500, degraded=2)
QUEUES = {"global": 5, "local": 0, "delayed": 1, "processing": 3}


def sample(at_s: float, silent: tuple[str, ...] = (), **succeeded: int) -> Sample:
    tasks = {task: {"started": count, "succeeded": count} for task, count in succeeded.items()}
    total = sum(succeeded.values())
    status = ClusterView((WEB_1, WEB_2), QUEUES, 4, (), (), 1000, degraded=2, silent=silent)  # type: ignore[arg-type]
    return Sample(
        at_s, status, StatsView({"started": total, "succeeded": total}, tasks, {}, silent), {"waiting": 5, "failed": 4}
    )


def test_screen_shows_queues_members_and_tasks() -> None:
    title, queues, _, *rows = render_screen("shop", sample(0.0, add=7), None)
    assert title.startswith("cluster shop, owner: web-1, at ")
    assert " ".join(queues.split()) == "jobs waiting 5 failed 4 under-replicated 2"
    assert [row.split() for row in rows] == [
        ["MEMBER", "STATE", "OWNER", "BUSY", "UNDER-REPLICATED", "LAST", "SEEN"],
        ["web-1", "alive", "yes", "3/8", "0", "0ms", "ago"],
        ["web-2", "lagging", "no", "0/8", "2", "1.5s", "ago"],
        [],
        ["TASK", "SUCCEEDED/S", "STARTED", "SUCCEEDED"],
        ["add", "-", "7", "7"],
    ]


def test_tasks_are_sorted_by_recent_throughput() -> None:
    lines = list(render_screen("shop", sample(12.0, add=7, mail=50, new=3, old=2), sample(10.0, add=7, mail=30, old=9)))
    assert [line.split() for line in lines[-4:]] == [
        ["mail", "10.0", "50", "50"],
        ["new", "1.5", "3", "3"],
        ["add", "0.0", "7", "7"],
        ["old", "-", "2", "2"],  # The count fell because a member left.
    ]


def test_screen_names_unreachable_members() -> None:
    silent = sample(0.0, ("web-2",))
    lines = render_screen("shop", replace(silent, problems=find_problems(silent.status)), None)
    assert "! no reply from web-2: its jobs are not counted; check its process and its log" in lines


def test_named_queues_are_shown_if_there_are_any() -> None:
    video = QueueView("video", 5, 1, 1, ("web-1",), 1500, is_paused=False, is_unserved=False)
    plain = sample(0.0, add=7)
    lines = render_screen("shop", replace(plain, status=replace(plain.status, named_queues={"video": video})), None)
    assert ["video", "active", "5", "1", "1", "1.5s", "web-1"] in [line.split() for line in lines]
