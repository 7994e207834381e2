"""Jobs that kill their workers, and the innocent jobs that run beside them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.events import JobFinished, JobRetried
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import ActionResult, CancelJob, FindJob, GetStats, JobList, SaveCheckpoint, Stats
from zhero._model.schema.values import (
    JOB_SLEEPING,
    JOB_WAITING,
    NODE_DIED,
    Disposition,
    Failure,
    JobState,
    Outcome,
    ProgressReport,
    Run,
    RunReport,
    Status,
    TaskSpec,
)
from zhero._model.schema.waits import MemoryWait

DELAY_MS = 6_000
RESTART_MS = 4_000
RUN_MS = 20_000
HOG = TaskSpec("hog", result_ttl_ms=3_600_000)


class Pods:
    """A cluster in which each run of the task "hog" kills its peer, and a supervisor replaces the killed peers."""

    def __init__(self, count: int, hog: TaskSpec = HOG, *, disks: bool = False, kills_after_ms: int = 300) -> None:
        self.hog, self.kills_after_ms, self.replaces = hog, kills_after_ms, True
        self.deaths_ms: list[int] = []
        self._restarts: list[tuple[int, str]] = []
        limits = Limits(crash_delay_ms=DELAY_MS, solo_after_ms=1_000)
        self.cluster: Cluster = form_cluster(*"abcdef"[:count], run_duration_ms=RUN_MS, limits=limits, disks=disks)

    @property
    def live(self) -> list[Peer]:
        return [peer for peer in self.cluster.peers.values() if peer.running]

    def define_hog(self) -> None:
        for peer in self.live:
            peer.define(T, self.hog)
        self.cluster.run(100)

    def events(self, kind: type[JobFinished | JobRetried]) -> list[JobFinished | JobRetried]:
        return [event for peer in self.cluster.peers.values() for event in peer.events_of(kind)]

    def poisoned(self) -> list[str]:
        return [event.task for event in self.events(JobFinished) if event.failure and event.failure.kind == "Poisoned"]

    def step(self) -> None:
        cluster = self.cluster
        cluster.run(50)
        for started in cluster.started_runs:
            peer = cluster.peers[started.peer]
            is_running = peer.running and peer.executing.get(started.run.job) is started.run
            if (
                is_running
                and started.run.header.task == "hog"
                and cluster.now_ms >= started.at_ms + self.kills_after_ms
            ):
                cluster.kill(peer.name)
                self.deaths_ms.append(cluster.now_ms)
                self._restarts.append((cluster.now_ms + RESTART_MS, peer.name))
        while self.replaces and self._restarts and self._restarts[0][0] <= cluster.now_ms:
            self._replace(self._restarts.pop(0)[1])

    def _replace(self, name: str) -> None:
        cluster, seeds = self.cluster, [peer.name for peer in self.live]
        old = cluster.peers[name]
        if old.disk is None:
            peer = cluster.start(f"{name}+", *seeds)
        else:
            cluster.peers[f"{name} until {cluster.now_ms}"] = cluster.peers.pop(name)
            peer = cluster.start(name, *seeds, disk=old.disk)
        peer.run_duration_ms = RUN_MS
        peer.define(T, self.hog)

    def run_until_deaths(self, count: int) -> None:
        for _ in range(4_000):
            if len(self.deaths_ms) >= count:
                return
            self.step()
        raise AssertionError(f"only {len(self.deaths_ms)} peers died")

    def run(self, duration_ms: int) -> None:
        for _ in range(duration_ms // 50):
            self.step()

    def gaps_ms(self) -> list[int]:
        return [later - earlier for earlier, later in pairwise(self.deaths_ms)]


def only_worker(pods: Pods, worker: Peer) -> None:
    """Make `worker` the only peer that accepts jobs, until `all_workers` is called."""
    for peer in pods.live:
        peer.do(partial(peer.engine.executor.set_capacity, 4 if peer is worker else 0))
    pods.cluster.run(1_000)


def all_workers(pods: Pods) -> None:
    for peer in pods.live:
        peer.do(partial(peer.engine.executor.set_capacity, 4))


def make_suspects(pods: Pods, *tasks: str) -> list[JobId]:
    """Enqueue one job for each task on its own primary, and let them die together twice. Needs two more peers."""
    first, second, *primaries = reversed(pods.live)
    only_worker(pods, first)
    jobs = [primary.put(task)[0] for primary, task in zip(primaries, tasks, strict=False)]
    pods.cluster.run(50)
    second.do(partial(second.engine.executor.set_capacity, 4))
    pods.cluster.run(600)
    pods.run_until_deaths(2)
    assert pods.cluster.runs_by_peer(jobs) == {first.name: len(jobs), second.name: len(jobs)}
    all_workers(pods)
    return jobs


@pytest.mark.slow
@pytest.mark.parametrize(
    "hog",
    [
        HOG,
        replace(HOG, limits=(LimitSpec("hog()", 1, in_order=True),)),
        replace(HOG, unique=UniqueRule(())),
        replace(HOG, frequency_ms=3_600_000, run_on_start=True),
    ],
    ids=["plain", "limited", "unique", "scheduled"],
)
@pytest.mark.parametrize(("count", "disks"), [(3, False), (3, True), (1, True)])
def test_only_the_first_rerun_is_immediate(hog: TaskSpec, count: int, disks: bool) -> None:
    pods = Pods(count, hog, disks=disks)
    others = pods.live[0].put("t", 20, delay_ms=3_600_000)
    pods.define_hog()
    if not hog.frequency_ms:
        pods.live[0].put("hog")
    pods.run_until_deaths(3)
    pods.run(2 * DELAY_MS)
    first_gap_ms, second_gap_ms = pods.gaps_ms()
    assert first_gap_ms < (RESTART_MS if count == 1 else 0) + 1_000
    assert second_gap_ms > DELAY_MS
    assert pods.poisoned() == ["hog"]
    assert all(any(peer.engine.status.shards.find_job(job) for peer in pods.live) for job in others)


def test_death_counts_although_the_start_was_never_reported() -> None:
    pods = Pods(5)
    pods.define_hog()
    cluster, primary = pods.cluster, pods.live[0]
    primary.do(partial(primary.engine.executor.set_capacity, 0))
    (job,) = primary.put("hog")
    for count in (1, 2):
        while len(cluster.runs_of([job])) < count:
            cluster.run(1)
        cluster.kill(cluster.runs_of([job])[-1].peer)
    cluster.run(DELAY_MS)
    assert len(cluster.runs_of([job])) == 2


def test_operator_sees_why_and_how_long_the_job_waits() -> None:
    pods = Pods(4)
    pods.define_hog()
    (job,) = make_suspects(pods, "hog")
    pods.run(1_000)
    (event,) = pods.events(JobRetried)
    assert isinstance(event, JobRetried)
    assert DELAY_MS <= event.run_in_ms <= DELAY_MS * 3 // 2
    answer = pods.live[0].ask_and_wait(FindJob(job))
    assert isinstance(answer, JobList)
    (info,) = answer.jobs
    assert (info.state, info.tries) == (JobState.DELAYED, 0)
    assert info.outcome is not None
    assert info.outcome.failure == event.failure
    assert "2 members died" in str(event.failure)


@pytest.mark.slow
@pytest.mark.parametrize("kills_after_ms", variants([300, 15_000], in_ci=[300]))
def test_innocent_jobs_of_other_primaries_are_not_poisoned(kills_after_ms: int) -> None:
    pods = Pods(5)
    pods.define_hog()
    innocent, _, other_innocent = make_suspects(pods, "t", "hog", "t")
    pods.kills_after_ms = kills_after_ms
    pods.run(5 * RUN_MS)
    assert (len(pods.deaths_ms), pods.poisoned()) == (3, ["hog"])
    assert pods.live[0].outcomes([innocent, other_innocent]) == {"succeeded": 2}


def test_several_guilty_jobs_never_kill_two_nodes_at_once() -> None:
    pods = Pods(5)
    pods.define_hog()
    make_suspects(pods, "hog", "hog", "hog")
    pods.run_until_deaths(5)
    pods.run(1_000)
    assert pods.poisoned() == ["hog"] * 3
    assert min(pods.gaps_ms()[1:]) >= RESTART_MS


def test_innocent_job_survives_on_a_single_node() -> None:
    pods = Pods(1, disks=True)
    pods.define_hog()
    jobs = pods.live[0].put("t", 3)
    pods.live[0].put("hog")
    pods.run(6 * RUN_MS)
    assert (len(pods.deaths_ms), pods.poisoned()) == (3, ["hog"])
    assert pods.live[0].outcomes(jobs) == {"succeeded": 3}


def test_suspect_waits_for_a_node_without_the_last_copy() -> None:
    pods = Pods(3)
    pods.replaces = False
    pods.define_hog()
    (job,) = make_suspects(pods, "hog")
    pods.run(3 * DELAY_MS)
    assert len(pods.cluster.runs_of([job])) == 2
    stats = pods.live[0].ask_and_wait(GetStats(per_member=True))
    assert isinstance(stats, Stats)
    assert stats.members[0].backlog == {"hog": [0, 0, 1, 0]}
    pods.replaces = True
    pods.run_until_deaths(3)
    pods.run(2_000)
    assert pods.poisoned() == ["hog"]  # Another node had a copy of the job when its worker died.


def test_suspect_runs_on_the_last_node_if_no_other_node_appears() -> None:
    pods = Pods(3)
    pods.replaces = False
    pods.define_hog()
    make_suspects(pods, "hog")
    pods.run_until_deaths(3)
    assert pods.gaps_ms()[1] >= 5 * DELAY_MS


def test_suspect_that_never_ends_does_not_block_the_next_one_forever() -> None:
    pods = Pods(1, disks=True)
    cluster = pods.cluster
    jobs = pods.live[0].put("t", 2)
    for _ in range(2):
        cluster.run(1_000)
        peer = cluster.restart("a")
        peer.run_duration_ms = 3_600_000
        peer.define(T)
    cluster.run(35 * DELAY_MS)
    first, second = cluster.runs_of(jobs)[4:]
    assert second.at_ms - first.at_ms >= 30 * DELAY_MS


def next_run(pods: Pods, job: JobId) -> tuple[Peer, Run]:
    """Wait until a live peer runs the job."""
    for _ in range(1_000):
        for peer in pods.live:
            if job in peer.executing:
                return peer, peer.executing[job]
        pods.step()
    raise AssertionError("the job did not start")


def check_deaths(pods: Pods, progress: Callable[[], None], *, delay_count: int, is_poisoned: bool = False) -> None:
    """Let a job kill three workers, with `progress` before each death."""
    for count in range(1, 4):
        progress()
        pods.run_until_deaths(count)
    pods.run(250)
    delays = [event for event in pods.events(JobRetried) if event.failure and event.failure.kind == NODE_DIED]
    assert (len(delays), pods.poisoned()) == (delay_count, ["hog"] * is_poisoned)


@pytest.mark.release
@pytest.mark.parametrize("offset", [None, 0], ids=["save", "append"])
@pytest.mark.parametrize(
    ("after_ms", "growth", "recovers"),
    [(DELAY_MS + 100, b"\x01", True), (DELAY_MS - 1_000, b"\x01", False), (DELAY_MS + 100, b"", False)],
    ids=["late", "early", "unchanged"],
)
def test_only_a_late_and_changed_checkpoint_resets_the_deaths(
    offset: int | None, after_ms: int, growth: bytes, recovers: bool
) -> None:
    pods = Pods(3, kills_after_ms=after_ms + 300)
    pods.define_hog()
    (job,) = pods.live[0].put("hog")

    def save() -> None:
        worker, run = next_run(pods, job)
        pods.run(after_ms)
        call = SaveCheckpoint(job, b"\x01" + growth * run.attempt, offset, run.attempt)
        assert worker.ask_and_wait(call) == ActionResult(True)

    is_resent = offset is not None and not growth  # Any other save keeps the job from being poisoned.
    check_deaths(pods, save, delay_count=0 if recovers else 1 if is_resent else 2, is_poisoned=is_resent)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "delay_ms", "count", "recovers"),
    [
        (JOB_WAITING, DELAY_MS, 1, True),
        (JOB_SLEEPING, DELAY_MS // 5, 6, True),
        (JOB_SLEEPING, DELAY_MS // 5, 1, False),
        ("Snooze", DELAY_MS, 1, False),
    ],
)
def test_only_suspensions_that_outlast_the_crash_delay_reset_the_deaths(
    kind: str, delay_ms: int, count: int, recovers: bool
) -> None:
    pods = Pods(3)
    pods.define_hog()
    (job,) = pods.live[0].put("hog")

    def suspend() -> None:
        for _ in range(count):
            worker, run = next_run(pods, job)
            del worker.executing[job]
            outcome = Outcome(Status.FAILED, failure=Failure(kind, ""))
            report = RunReport(job, run.attempt, Disposition.SNOOZE, outcome, delay_ms)
            worker.do(partial(worker.engine.executor.handle_finished, [report]))

    # A job that has finished a run since the previous death is not poisoned, but its delay grows.
    check_deaths(pods, suspend, delay_count=0 if recovers else 2)


@pytest.mark.parametrize("names", variants(["abc", "cab", "bca"], in_ci=["abc"]))
def test_first_rerun_avoids_the_last_copy_of_the_delayed_queue(names: str) -> None:
    cluster = form_cluster(*names, run_duration_ms=RUN_MS)
    (owner,) = [peer for peer in cluster.peers.values() if peer.is_owner]
    others = [peer for peer in cluster.peers.values() if peer is not owner]
    owner.put("t", 20, delay_ms=3_600_000)
    assert owner.engine.status.shards.delayed is not None
    (safe,) = [peer for peer in others if peer.incarnation not in owner.engine.status.shards.delayed.backups]
    for peer in others:
        peer.do(partial(peer.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    jobs = safe.put("t", 3)
    cluster.run(100)
    for peer in others:
        peer.do(partial(peer.engine.executor.set_capacity, 4))
    cluster.run(1_000)
    cluster.kill(owner.name)
    cluster.run(1_000)
    assert cluster.runs_by_peer(jobs) == {owner.name: 3, safe.name: 3}


def test_suspect_keeps_its_position_in_a_strict_order() -> None:
    pods = Pods(3, replace(HOG, limits=(LimitSpec("hog()", 1, in_order=True),)))
    pods.define_hog()
    first, second = pods.live[0].put("hog", 2)
    pods.run_until_deaths(4)
    assert [started.run.job for started in pods.cluster.runs_of([first, second])][:4] == [first] * 3 + [second]


def test_waiting_suspect_leaves_its_permit_to_other_jobs() -> None:
    limits = (LimitSpec("shared", running=1),)
    pods = Pods(4, replace(HOG, limits=limits))
    pods.replaces = False
    for peer in pods.live:
        peer.define(T, pods.hog, TaskSpec("other", limits=limits))
    pods.cluster.run(100)
    pods.live[0].put("hog")
    pods.run_until_deaths(2)
    pods.run(1_000)
    jobs = pods.live[0].put("other")
    pods.run(1_000)
    assert (len(pods.cluster.runs_of(jobs)), len(pods.deaths_ms)) == (1, 2)


@pytest.mark.release
def test_waiting_suspect_can_be_cancelled() -> None:
    pods = Pods(4)
    pods.define_hog()
    (job,) = make_suspects(pods, "hog")
    pods.run(1_000)
    pods.live[0].ask_and_wait(CancelJob(job))
    pods.run(6 * DELAY_MS)
    assert (len(pods.deaths_ms), pods.live[0].outcomes([job])) == (2, {"cancelled": 1})


def wait_in_memory(pods: Pods, harmless_ms: int, *, until_deaths: int) -> None:
    """Let every run report a wait in memory, until that many peers have died or a job is poisoned."""
    report = ProgressReport(0, wait=MemoryWait("sleeping", "it has a session", harmless_ms=harmless_ms))
    for _ in range(4_000):
        if len(pods.deaths_ms) >= until_deaths or pods.poisoned():
            return
        for peer in pods.live:
            peer.do(partial(peer.engine.executor.handle_progress, dict.fromkeys(peer.executing, report)))
        pods.step()
    raise AssertionError(f"only {len(pods.deaths_ms)} peers died")


@pytest.mark.release
@pytest.mark.parametrize("count", [1, 3])
def test_job_survives_deaths_only_while_it_waits_in_memory(count: int) -> None:
    pods = Pods(count, disks=True, kills_after_ms=5_000)
    pods.define_hog()
    pods.live[0].put("hog")
    wait_in_memory(pods, DELAY_MS, until_deaths=5)
    assert (pods.poisoned(), pods.events(JobRetried)) == ([], [])
    pods.run_until_deaths(7)
    pods.run(2 * DELAY_MS)
    assert set(pods.poisoned()) == {"hog"}


@pytest.mark.parametrize("harmless_ms", [0, DELAY_MS // 2])
def test_busy_or_short_wait_in_memory_is_no_recovery(harmless_ms: int) -> None:
    pods = Pods(1, disks=True)
    pods.define_hog()
    pods.live[0].put("hog")
    wait_in_memory(pods, harmless_ms, until_deaths=4)
    assert pods.poisoned() == ["hog"]


def test_suspect_that_waits_in_memory_lets_the_next_one_start() -> None:
    pods = Pods(1, disks=True)
    pods.define_hog()
    jobs = pods.live[0].put("hog", 2)
    pods.run_until_deaths(2)
    pods.kills_after_ms = DELAY_MS
    wait_in_memory(pods, DELAY_MS, until_deaths=3)
    assert [len(pods.cluster.runs_of([job])) for job in jobs] == [3, 3]
