"""The engine's checks of tags: invalid ones, and a member that would ignore them."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, T, form_cluster
from zhero._model.codec.values import encode
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Call, Enqueue, ListJobs, PauseJobs, Refusal, Refused
from zhero._model.schema.selectors import Selector, rule_key, selector_of
from zhero._model.schema.tags import Tags, tag_headers
from zhero._model.schema.values import Pause

ACME = (("tenant", "acme"),)
WHERE = encode({"customer": 7}, "params")


def calls_with(cluster: Cluster, tags: Tags) -> Iterator[Call]:
    yield Enqueue(T.name, [(cluster.new_id(), NO_PARAMS)], carried=tag_headers(tags))
    yield ListJobs(tags=tags)
    yield PauseJobs("", tags=tags)


@pytest.mark.parametrize("tags", [(("tenant", "x" * 129),), (("a=b", "c"),), ACME * 2])
def test_invalid_tags_are_refused(tags: Tags) -> None:
    cluster = form_cluster("a", disks=True)
    for call in calls_with(cluster, tags):
        answer = cluster.peers["a"].ask_and_wait(call)
        assert isinstance(answer, Refused)
        assert answer.reason is Refusal.PARAMS_INVALID


def test_tags_and_new_filters_wait_for_the_upgrade_of_every_member() -> None:
    cluster = form_cluster("a", disks=True)
    peer = cluster.peers["a"]
    cluster.start("old", "a", version="0.5.0", has_disk=True)
    cluster.run(8_000)
    filters = [ListJobs(where=WHERE), ListJobs(dead=True, queue_name="default"), PauseJobs(T.name, queue="default")]
    calls = [*calls_with(cluster, ACME), *filters]
    for call in calls:
        answer = peer.ask_and_wait(call)
        assert isinstance(answer, Refused)
        assert (answer.reason, "upgrade old first" in answer.detail) == (Refusal.NOT_UPGRADED, True)
    assert not any(isinstance(peer.ask_and_wait(call), Refused) for call in (ListJobs(), PauseJobs(T.name, WHERE)))
    cluster.kill("old")
    cluster.run(60_000)
    assert not any(isinstance(peer.ask_and_wait(call), Refused) for call in calls)


def test_damaged_scoped_filter_selects_no_further_jobs() -> None:
    selector = Selector("", "video", ACME, WHERE)
    pause = Pause(*rule_key(selector))
    assert selector_of(pause) == selector
    for end in range(1, len(pause.where) - len(WHERE)):
        damaged = replace(pause, where=pause.where[:end])
        assert selector_of(damaged) == Selector(pause.task, where=damaged.where)
