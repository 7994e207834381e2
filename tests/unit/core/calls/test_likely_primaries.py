"""Tests of lookups in a large cluster: they ask the likely primary first, and a wrong guess changes no answer."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from zhero._core.membership import member_list
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import (
    AwaitResult,
    Call,
    FindJob,
    JobList,
    JobResult,
    PauseJobs,
    PeerRequest,
    Refusal,
    Refused,
)

MakeCall = Callable[[JobId], Call]
each_lookup = pytest.mark.parametrize("lookup", [AwaitResult, FindJob])


class Lookups:
    """Six members, of which `caller` has learned that the jobs of the test's process are on `usual`."""

    def __init__(self, lookup: MakeCall) -> None:
        self.cluster: Cluster = form_cluster(*"abcdef")
        self.lookup = lookup
        self.caller, self.usual, self.other, *_ = (peer for peer in self.cluster.peers.values() if not peer.is_owner)
        if lookup is FindJob:  # It finds only unfinished jobs.
            self.caller.ask_and_wait(PauseJobs(T.name))
        assert self.find(self.enqueue(self.usual)) == 5

    def enqueue(self, peer: Peer, delay_ms: int = 0) -> JobId:
        (job,) = peer.put(T.name, delay_ms=delay_ms)
        self.cluster.run(100)
        return job

    def find(self, job: JobId, within_ms: int = 20) -> int:
        """Look a job up, and return the number of requests that this took."""
        self.cluster.frames.clear()
        answer = self.caller.ask_and_wait(self.lookup(job), within_ms)
        assert isinstance(answer, JobResult) or (isinstance(answer, JobList) and answer.jobs[0].job == job), answer
        return len(self.cluster.sent(PeerRequest))


@pytest.fixture(autouse=True)
def large_from_five_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member_list, "LARGE_CLUSTER_COUNT", 4)


@each_lookup
def test_later_lookups_ask_only_the_known_node_and_the_owner(lookup: MakeCall) -> None:
    lookups = Lookups(lookup)
    assert lookups.find(lookups.enqueue(lookups.usual, delay_ms=10)) == 2
    assert lookups.find(lookups.enqueue(owner_of(lookups.cluster))) == 2
    assert lookups.find(lookups.enqueue(lookups.usual)) == 2


@each_lookup
def test_wrong_guess_is_followed_by_all_members_and_is_corrected(lookup: MakeCall) -> None:
    lookups = Lookups(lookup)
    assert lookups.find(lookups.enqueue(lookups.other)) == 2 + 5
    assert lookups.find(lookups.enqueue(lookups.other)) == 2


@each_lookup
def test_job_is_unknown_only_after_two_rounds_of_all_members(lookup: MakeCall) -> None:
    lookups = Lookups(lookup)
    lookups.cluster.frames.clear()
    answer = lookups.caller.ask_and_wait(lookup(lookups.cluster.new_id()))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.UNKNOWN_JOB
    assert len(lookups.cluster.sent(PeerRequest)) == 2 + 5 + 5


@each_lookup
def test_blocked_member_that_was_guessed_does_not_hide_a_job(lookup: MakeCall) -> None:
    lookups = Lookups(lookup)
    job = lookups.enqueue(lookups.other)
    lookups.usual.blocked_since_ms = lookups.cluster.now_ms
    lookups.find(job, within_ms=2_100)


@each_lookup
def test_job_is_found_after_the_known_node_has_died(lookup: MakeCall) -> None:
    lookups = Lookups(lookup)
    job = lookups.enqueue(lookups.usual)
    lookups.cluster.kill(lookups.usual.name)
    lookups.find(job, within_ms=2_100)
