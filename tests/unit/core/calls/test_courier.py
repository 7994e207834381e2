"""The delivery of parcels whose job may be in a lost shard."""

from tests.support.engine_cluster import Cluster, form_cluster, owner_of
from tests.support.losses import NO_BACKUPS
from zhero._core.calls.courier import OUT_OF_REACH_RETRY_MS
from zhero._model.schema.events import ShardLost
from zhero._model.schema.ids import JobId, child_key, keyed_id
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import CancelJob, Enqueue, PeerRequest, ReadMail, Refusal, Refused, SendMail


def lose_parent() -> tuple[Cluster, JobId, JobId]:
    """Kill the only node that has a parent, and then end the child. Return the parent and the child."""
    cluster = form_cluster("a", "b", "c", slots=0, limits=NO_BACKUPS, disks=True)
    owner, primary = owner_of(cluster), cluster.peers["c"]
    (parent,), child = primary.put("t"), keyed_id("t", key := child_key("parent", bytes(8)))
    primary.ask_and_wait(Enqueue("t", [(child, NO_PARAMS)], keyed=True, key=key, parent=parent))
    cluster.run(2_000)
    cluster.kill("c")
    cluster.until(lambda: any(peer.events_of(ShardLost) for peer in cluster.peers.values()), 120_000)
    owner.ask_and_wait(CancelJob(child))
    cluster.run(2_000)
    return cluster, parent, child


def searches_count(cluster: Cluster) -> int:
    return sum(isinstance(request.call, SendMail) for request in cluster.sent(PeerRequest))


def test_job_in_a_lost_shard_is_searched_for_rarely() -> None:
    cluster, _, _ = lose_parent()
    first_count = searches_count(cluster)
    cluster.run(2 * OUT_OF_REACH_RETRY_MS + 2_000)
    assert first_count < searches_count(cluster) <= 3 * first_count


def test_parent_gets_its_outcome_soon_after_its_shard_has_returned() -> None:
    cluster, parent, child = lose_parent()
    page = cluster.restart("c", "a").ask_and_wait(ReadMail(parent, waits=True), OUT_OF_REACH_RETRY_MS // 3)
    while not page.letters:
        page = cluster.peers["c"].ask_and_wait(ReadMail(parent, waits=True), OUT_OF_REACH_RETRY_MS // 3)
    assert [letter.job for letter in page.letters] == [child]


def test_letter_for_a_finished_job_is_refused_for_certain_although_a_shard_is_lost() -> None:
    cluster, _, _ = lose_parent()
    sender, primary = cluster.peers["a"], cluster.peers["b"]
    (job,) = primary.put("t")
    primary.ask_and_wait(CancelJob(job))
    answer = sender.ask_and_wait(SendMail(job, [Letter(LetterKind.QUEUED, JobId(1), "item", value=b"\x01")]))
    assert answer == Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")
