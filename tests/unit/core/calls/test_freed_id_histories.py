"""Random histories in which callers free and reuse custom ids, while the owner is frozen, killed or cut off."""

from dataclasses import replace
from itertools import count
from random import Random

import pytest

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import NO_JOB, JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    JobList,
    JobResult,
    WakeJob,
)
from zhero._model.schema.values import SUCCEEDED, Disposition, Failure, Outcome, Status

NAMES = "abc"
FAILED = Outcome(Status.FAILED, failure=Failure("ValueError", "", ""))


class History:
    """A cluster with one fault at a time, and a caller that uses a random member which the fault spares."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        limits = self.random.choice([None, Limits(at_once_count=2, chunk_bytes=100)])
        self.cluster = form_cluster(*NAMES, limits=limits, disks=True)
        self.cluster.work = lambda run: (
            (Disposition.DEAD, FAILED) if decode(run.params).get("fails") else (Disposition.DONE, SUCCEEDED)
        )
        self.cluster.peers["a"].put("t", 20, 10**7)
        self.victim: Peer | None = None

    def restart(self, name: str) -> None:
        peer = self.cluster.restart(name, *NAMES.replace(name, ""))
        peer.run_duration_ms = 5
        peer.define(T, ONCE, ALL)

    def change_fault(self) -> None:
        cluster: Cluster = self.cluster
        if (victim := self.victim) is not None:
            self.victim, victim.stopped = None, False
            if cluster.cuts:
                cluster.heal()
                # Until the sides have met, each of them decides about an id.
                cluster.until(lambda: all(len(cluster.peers[name].member_names) == 3 for name in NAMES), 120_000)
            if not victim.running:
                self.restart(victim.name)
            return
        cluster.run(10_000)  # The replicas of the last fault are complete again.
        victim = self.victim = next(cluster.peers[name] for name in NAMES if cluster.peers[name].is_owner)
        match self.random.choice(["freeze", "kill", "cut"]):
            case "freeze":
                victim.stopped = True
            case "kill":
                cluster.kill(victim.name)
            case _:
                for name in NAMES.replace(victim.name, ""):
                    cluster.cut(victim.name, name)

    def ask(self, call: Call, expected: type) -> Answer:
        """Repeat a call until its outcome is known."""
        for _ in range(20):
            peer = self.random.choice([peer for name in NAMES if (peer := self.cluster.peers[name]) is not self.victim])
            if isinstance(answer := peer.ask_and_wait(call, 120_000), expected):
                return answer
            self.cluster.run(500)
        raise AssertionError(f"{call} was answered with {answer}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 31, 199, *[pytest.param(seed, marks=pytest.mark.release) for seed in range(200, 300)]]
)
def test_last_job_of_each_id_runs(seed: int):
    history = History(seed)
    random, cluster = history.random, history.cluster
    holders: dict[str, dict] = {}
    for number in range(24):
        if random.random() < 0.3:
            history.change_fault()
        cluster.run(random.choice([0, 0, 5, 50, 1_000]))
        key = random.choice("xyz")
        job = keyed_id("t", key)
        if (holder := holders.pop(key, None)) is None:
            params = holders[key] = {"number": number, "fails": random.random() < 0.5}
            delay_ms = 0 if params["fails"] else 10**7
            call = Enqueue("t", [(job, encode(params, ""))], keyed=True, key=key, delay_ms=delay_ms)
            history.ask(call, Accepted)
        elif holder["fails"]:
            assert history.ask(AwaitResult(job), JobResult).outcome.status is Status.FAILED
            history.ask(DiscardFailedJob(job), ActionResult)
        elif successor := history.ask(CancelJob(job, is_exact=True), ActionResult).successor:
            history.ask(CancelJob(successor), ActionResult)
    if history.victim is not None:
        history.change_fault()
    cluster.run(20_000)
    for key, holder in holders.items():
        if not holder["fails"]:
            assert history.ask(WakeJob(keyed_id("t", key)), ActionResult).done, (key, holder)
    cluster.run(2_000)
    runs = [decode(item.run.params) for item in cluster.started_runs]
    assert all(holder in runs for holder in holders.values())
    assert sorted(run["number"] for run in runs if not run["fails"]) == sorted(
        holder["number"] for holder in holders.values() if not holder["fails"]
    )


class Side:
    """The caller on one side of a partition. `holders` has the arguments of the job that holds each id there."""

    def __init__(self, peer: Peer, holders: dict[str, dict]) -> None:
        self.peer = peer
        # A side without a replica lacks the earlier jobs.
        found = {key: self.ask(FindJob(NO_JOB, key)) for key in holders}
        self.holders = {key: params for key, params in holders.items() if isinstance(found[key], JobList)}
        self.ended: list[dict] = []

    def ask(self, call: Call) -> Answer:
        return self.peer.ask_and_wait(call, 120_000)

    def step(self, random: Random, number: int) -> None:
        """Enqueue a job with a free id, or free an id, or let its job succeed."""
        key = random.choice("xyz")
        job, holder = keyed_id("t", key), self.holders.get(key)
        if holder is None:
            params = self.holders[key] = {"key": key, "number": number, "fails": random.random() < 0.3}
            delay_ms = 0 if params["fails"] else 10**7
            call = Enqueue("t", [(job, encode(params, ""))], keyed=True, key=key, delay_ms=delay_ms)
            assert self.ask(replace(call, result_ttl_ms=10**7)) == Accepted([job])
            if params["fails"]:
                assert self.status(job) is Status.FAILED
        elif random.random() < 0.1:
            self.ask(WakeJob(job))
            self.status(job)
        elif self.ask(DiscardFailedJob(job) if holder["fails"] else CancelJob(job)) == ActionResult(True):
            self.ended.append(self.holders.pop(key))

    def status(self, job: JobId) -> Status:
        answer = self.ask(AwaitResult(job))
        assert isinstance(answer, JobResult), answer
        return answer.outcome.status


@pytest.mark.parametrize(
    "seed", [*range(8), *[pytest.param(seed, marks=pytest.mark.release) for seed in range(8, 100)]]
)
def test_ending_on_one_side_spares_the_job_of_the_other_side(seed: int):
    history = History(seed)
    random, cluster = history.random, history.cluster
    numbers, before = count(), Side(cluster.peers["a"], {})
    for _ in range(random.randrange(4)):
        before.step(random, next(numbers))
    cluster.run(1_000)
    alone, *others = random.sample(NAMES, 3)
    for name in others:
        cluster.cut(alone, name)
    cluster.run(30_000)
    sides = [Side(cluster.peers[name], before.holders) for name in (alone, others[0])]
    outdated = cluster.peers[others[1]]
    for _ in range(random.randrange(4, 24)):
        if outdated.running and random.random() < 0.05:  # It returns with an old journal.
            cluster.kill(outdated.name)
            cluster.run(30_000)
        random.choice(sides).step(random, next(numbers))
        cluster.run(random.choice([0, 5, 1_000]))
    cluster.run(1_000)
    ran_count = len(cluster.started_runs)
    if random.random() < 0.4:
        cluster.kill(alone)
    cluster.heal()
    for name in random.sample(NAMES, 3):
        if not cluster.peers[name].running:
            history.restart(name)
        cluster.run(random.choice([0, 20_000]))
    cluster.until(lambda: all(len(cluster.peers[name].member_names) == 3 for name in NAMES), 120_000)
    cluster.run(10_000)
    after = Side(cluster.peers[random.choice(NAMES)], {})
    ended = [*before.ended, *sides[0].ended, *sides[1].ended]
    for key in "xyz":
        holders = [side.holders[key] for side in sides if key in side.holders and side.holders[key] not in ended]
        job = keyed_id("t", key)
        after.ask(WakeJob(job))
        cluster.run(1_000)
        runs = [params for item in cluster.started_runs if (params := decode(item.run.params)).get("key") == key]
        if holders:  # Two jobs that both hold the id become one.
            assert any(holder in runs for holder in holders), (holders, runs)
            expected = {Status.FAILED if params["fails"] else Status.SUCCEEDED for params in holders}
            # A job that was ended on one side may have succeeded on the other.
            assert after.status(job) in expected | {Status.SUCCEEDED for params in runs if not params["fails"]}
        assert after.ask(CancelJob(job)) != ActionResult(True)
    assert not [item for item in cluster.started_runs[ran_count:] if decode(item.run.params) in ended]
