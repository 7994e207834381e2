"""Tests of paused tasks: which jobs wait, what happens to schedules, and how a pause spreads in a cluster."""

from __future__ import annotations

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster, T, form_cluster
from zhero._core.calls.tasks import REMIND_MS
from zhero._core.effects.time import Time
from zhero._core.membership.pauses import Pauses
from zhero._model.codec.matching import matches
from zhero._model.codec.values import encode
from zhero._model.schema.events import OccurrenceSkipped, TaskPaused
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    ActionResult,
    CancelJob,
    ClusterStatus,
    GetStatus,
    Leave,
    LeaveResult,
    PauseJobs,
    Refusal,
    Refused,
)
from zhero._model.schema.values import Disposition, Pause, TaskSpec

START_MS = 1_790_000_012_345
MAIL, OTHER = TaskSpec("mail"), TaskSpec("other")


def node_with(*specs: TaskSpec, capacity: int = 10) -> Node:
    return Node(
        *specs,
        capacity=capacity,
        start_ms=START_MS,
        matches=matches,
        calendar=lambda cron, at: (at // 60_000 + 1) * 60_000,
    )


def params(**values: object) -> bytes:
    return encode(values, "params")


def test_paused_task_accepts_jobs_but_does_not_start_them() -> None:
    node = node_with(MAIL, OTHER)
    assert node.ask(PauseJobs("mail")) == ActionResult(True)
    jobs = node.enqueue("mail", 3)
    assert node.starts == []
    node.enqueue("other")
    assert len(node.starts) == 1
    assert node.ask(PauseJobs("mail", is_lifted=True)) == ActionResult(True)
    assert node.started_jobs == jobs
    assert node.ask(PauseJobs("mail", is_lifted=True)) == ActionResult(False)


def test_pause_rule_with_an_argument_filter_blocks_only_matching_jobs() -> None:
    node = node_with(MAIL)
    seven = params(customer=7)
    assert node.ask(PauseJobs("mail", seven)) == ActionResult(True)
    waiting = [node.enqueue("mail", params=params(customer=7, text=text))[0] for text in "abc"]
    assert node.starts == []
    node.enqueue("mail", params=params(customer=8))
    assert len(node.starts) == 1
    node.enqueue("mail")
    assert len(node.starts) == 1
    assert node.ask(PauseJobs("mail", seven, is_lifted=True)) == ActionResult(True)
    assert node.started_jobs == waiting


def test_pause_rule_applies_to_jobs_that_are_already_queued() -> None:
    node = node_with(MAIL, capacity=1)
    (first,) = node.enqueue("mail")
    paused = [node.enqueue("mail", params=params(customer=7))[0] for _ in range(2)]
    (unpaused,) = node.enqueue("mail", params=params(customer=8))
    node.ask(PauseJobs("mail", params(customer=7)))
    node.finished(first)
    assert node.started_jobs == [unpaused]
    node.finished(unpaused)
    assert node.starts == []
    assert node.ask(CancelJob(paused[0])) == ActionResult(True)
    node.ask(PauseJobs("mail", params(customer=7), is_lifted=True))
    assert node.started_jobs == paused[1:]


def test_pause_rule_applies_to_retries() -> None:
    node = node_with(MAIL)
    (job,) = node.enqueue("mail", params=params(customer=7))
    node.ask(PauseJobs("mail", params(customer=7)))
    node.finished(job, Disposition.RETRY, delay_ms=100)
    node.tick(1_000)
    assert node.starts == []
    node.ask(PauseJobs("mail", params(customer=7), is_lifted=True))
    assert node.started_jobs == [job]


def test_pause_rule_expires_after_its_duration() -> None:
    node = node_with(MAIL)
    node.ask(PauseJobs("mail", for_ms=5_000))
    (job,) = node.enqueue("mail")
    node.tick(4_999)
    assert node.starts == []
    node.tick(1)
    assert node.started_jobs == [job]


def test_pause_applies_again_when_a_clock_that_was_ahead_is_corrected() -> None:
    node = node_with(MAIL, OTHER)
    node.ask(PauseJobs("mail", for_ms=5_000))
    node.ask(PauseJobs("other", for_ms=5_000))
    node.ask(PauseJobs("other", is_lifted=True))
    node.set_wall_clock_offset(3_600_000)
    assert node.status().pauses == []

    node.set_wall_clock_offset(0)
    (job,) = node.enqueue("mail")
    assert node.starts == []
    assert [pause.task for pause in node.status().pauses] == ["mail"]
    node.tick(5_000)
    assert node.started_jobs == [job]


@pytest.mark.parametrize("spec", [TaskSpec("tick", frequency_ms=60_000), TaskSpec("tick", cron="60000 UTC")])
def test_scheduled_runs_are_skipped_while_the_task_is_paused(spec: TaskSpec) -> None:
    node = node_with(spec)
    node.ask(PauseJobs("tick"))
    node.tick(10 * 60_000)
    assert node.starts == []
    node.ask(PauseJobs("tick", is_lifted=True))
    assert node.starts == []
    assert [type(event) for event in node.events if isinstance(event, OccurrenceSkipped)] == [OccurrenceSkipped] * bool(
        spec.cron
    )
    node.tick(60_001)
    assert len(node.starts) == 1


def test_broadcast_job_does_not_start_while_its_task_is_paused() -> None:
    node = node_with(TaskSpec("sweep", scope="all"))
    node.ask(PauseJobs("sweep"))
    node.enqueue("sweep")
    assert node.starts == []
    node.ask(PauseJobs("sweep", is_lifted=True))
    assert len(node.starts) == 1


def test_pausing_a_task_emits_an_event_and_periodic_reminders() -> None:
    node = node_with(MAIL)
    node.ask(PauseJobs("mail", for_ms=3 * REMIND_MS))
    assert node.events == [TaskPaused("mail", NO_PARAMS, 0, 3 * REMIND_MS)]
    node.tick(REMIND_MS + 1)
    assert node.events == [TaskPaused("mail", NO_PARAMS, REMIND_MS + 1, 2 * REMIND_MS - 1)]
    status = node.ask(GetStatus())
    assert isinstance(status, ClusterStatus)
    assert [pause.task for pause in status.pauses] == ["mail"]
    node.ask(PauseJobs("mail", is_lifted=True))
    assert [event.is_lifted for event in node.events if isinstance(event, TaskPaused)] == [True]


@pytest.mark.parametrize("where", [NO_PARAMS, params(customer=7)])
def test_last_node_leaves_without_waiting_for_paused_jobs(where: bytes) -> None:
    node = node_with(MAIL)
    node.ask(PauseJobs("mail", where))
    node.enqueue("mail", params=params(customer=7))
    assert node.ask(Leave(30_000)) == LeaveResult(1)


def test_pausing_an_unknown_task_is_refused() -> None:
    assert node_with(MAIL).ask(PauseJobs("male")) == Refused(Refusal.UNKNOWN_TASK, "male")


def test_newer_update_of_a_pause_rule_wins_in_any_arrival_order() -> None:
    on, off = Pause("mail", at_ms=START_MS), Pause("mail", at_ms=START_MS + 1, is_lifted=True)
    for updates in ([on, off], [off, on]):
        pauses = Pauses(Time())
        for update in updates:
            pauses.merge([update], START_MS)
        assert pauses.active == []
        assert pauses.known == [off]


# --- in a cluster -----------------------------------------------------------------------------------------------------


def test_pause_rule_applies_to_current_and_future_members() -> None:
    cluster = form_cluster("a", "b", "c")
    assert cluster.peers["b"].ask_and_wait(PauseJobs("t")) == ActionResult(True)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t")]
    later = cluster.start("d", "a")
    later.run_duration_ms = 5
    later.define(T)
    cluster.until(lambda: len(later.member_names) == 4)
    jobs += later.put("t")
    cluster.run(2_000)
    assert cluster.runs_of(jobs) == []
    assert later.ask_and_wait(PauseJobs("t", is_lifted=True)) == ActionResult(True)
    assert later.outcomes(jobs) == {"succeeded": 4}


def test_reply_to_a_pause_call_lists_unreachable_members() -> None:
    cluster = form_cluster("a", "b", "c")
    cluster.peers["c"].stopped = True
    assert cluster.peers["a"].ask_and_wait(PauseJobs("t")) == ActionResult(True, ["c"])


def test_task_stays_paused_when_members_die() -> None:
    cluster = form_cluster("a", "b", "c")
    cluster.peers["a"].ask_and_wait(PauseJobs("t"))
    jobs = cluster.peers["b"].put("t", 3)
    cluster.run(100)
    for name in ("a", "b"):
        cluster.kill(name)
        cluster.run(10_000)
    assert cluster.runs_of(jobs) == []
    cluster.peers["c"].ask_and_wait(PauseJobs("t", is_lifted=True))
    assert cluster.peers["c"].outcomes(jobs) == {"succeeded": 3}


def test_resumed_task_is_not_paused_again_when_an_isolated_member_reconnects() -> None:
    cluster = form_cluster("a", "b", "c")
    cluster.peers["a"].ask_and_wait(PauseJobs("t"))
    for other in "ab":
        cluster.cut("c", other)
    cluster.run(20_000)
    cluster.peers["a"].ask_and_wait(PauseJobs("t", is_lifted=True))
    cluster.run(1_000)
    cluster.heal()
    cluster.run(60_000)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t")]
    assert cluster.peers["a"].outcomes(jobs) == {"succeeded": 3}


def test_task_stays_paused_after_a_restart_from_the_journal() -> None:
    cluster = Cluster()
    node = cluster.start("a", has_disk=True)
    node.run_duration_ms = 5
    node.define(T)
    node.ask_and_wait(PauseJobs("t"))
    (job,) = node.put("t")
    cluster.run(1_000)
    cluster.kill("a")
    restarted = cluster.restart("a")
    restarted.run_duration_ms = 5
    restarted.define(T)
    cluster.run(10_000)
    assert cluster.runs_of([job]) == []
    assert restarted.ask_and_wait(PauseJobs("t", is_lifted=True)) == ActionResult(True)
    assert restarted.outcomes([job]) == {"succeeded": 1}
