"""The ids of duplicates that refer to a unique job."""

from __future__ import annotations

from tests.support.conversations import Node
from tests.support.unique_jobs import enqueue_one, params
from zhero._core.shard.other_ids import AliasIndex, unpack_aliases
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import ALIASES_MAX_COUNT
from zhero._model.schema.requests import Accepted, AwaitResult, Enqueue, JobResult, Refused
from zhero._model.schema.values import TaskSpec

REPLACE = TaskSpec("replace", unique=UniqueRule(("customer",), "replace"))


def test_oldest_alias_is_forgotten_when_a_job_has_too_many() -> None:
    index, aliases = AliasIndex(), b""
    ids = [JobId(number) for number in range(10, 12 + ALIASES_MAX_COUNT)]
    for alias in ids:
        aliases = index.extend(JobId(1), aliases, alias)
    assert unpack_aliases(aliases) == list(index.jobs) == ids[2:]


def test_alias_lives_as_long_as_the_job_and_its_result() -> None:
    node = Node(REPLACE, capacity=1)
    job, _ = enqueue_one(node, "replace", customer=7, delay_ms=10**9)
    alias = node.new_id()
    node.ask(Enqueue("replace", [(alias, params(customer=7))], delay_ms=10**9, is_id_exposed=True))
    node.tick(10**9 + 1)
    node.finished(job)
    assert isinstance(node.ask(AwaitResult(alias)), JobResult)
    node.tick(REPLACE.result_ttl_ms)
    assert isinstance(node.ask(AwaitResult(alias)), Refused)
    assert not node.engine.status.shards.delayed.shard.results.aliases.jobs


def test_resent_duplicate_does_not_undo_a_newer_replacement() -> None:
    node = Node(REPLACE)
    job, _ = enqueue_one(node, "replace", customer=7)
    call = Enqueue("replace", [(node.new_id(), params(customer=7, text="old"))], is_id_exposed=True)
    node.ask(call)
    enqueue_one(node, "replace", customer=7, text="new")
    assert node.ask(call) == Accepted([job], existed=True)
    node.capacity(1)
    assert node.runs[job].params == params(customer=7, text="new")
