"""The owner's answers to a parent about its children."""

from tests.support.engine_cluster import form_cluster, owner_of
from zhero._model.schema.ids import child_key, keyed_id
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    CancelJob,
    ChildAction,
    Enqueue,
    JobOverrides,
    ReadMail,
    Refusal,
    TendChildren,
)


def test_retry_promises_no_outcome_that_the_parent_already_has() -> None:
    cluster = form_cluster("a", "b", "c", slots=0)
    owner, primary = owner_of(cluster), cluster.peers["c"]
    (parent,), child = primary.put("t"), keyed_id("t", key := child_key("parent", bytes(8)))
    primary.ask_and_wait(Enqueue("t", [(child, NO_PARAMS)], keyed=True, key=key, parent=parent))
    cluster.cut(primary.name, owner.name, both=False)  # The owner does not learn of the delivery.
    owner.ask(CancelJob(child))
    assert [letter.job for letter in primary.ask_and_wait(ReadMail(parent, waits=True)).letters] == [child]

    retry = TendChildren(ChildAction.RETRY, [(child, parent)])
    assert owner.ask_and_wait(retry).reason is Refusal.NOT_ACCEPTED
    cluster.heal()
    cluster.until(lambda: owner.ask_and_wait(retry) == Accepted([child]))


def test_job_with_a_parent_needs_the_id_of_a_child() -> None:
    peer = form_cluster("a", slots=0).peers["a"]
    (parent,), jobs = peer.put("t"), [(keyed_id("t", "other"), NO_PARAMS)]
    for call in (Enqueue("t", jobs, parent=parent), Enqueue("t", jobs, keyed=True, key="other", parent=parent)):
        assert peer.ask_and_wait(call).reason is Refusal.PARAMS_INVALID


def test_children_are_accepted_in_a_merged_call() -> None:
    peer = form_cluster("a", slots=0).peers["a"]
    (parent,), keys = peer.put("t"), [child_key("parent", bytes([number]) * 8) for number in range(2)]
    jobs = [(keyed_id("t", key), NO_PARAMS) for key in keys]
    peer.ask_and_wait(Enqueue("t", jobs, keyed=True, merged=JobOverrides(keys, []), parent=parent))
    assert all(peer.engine.status.shards.find_job(job) for job, _ in jobs)
