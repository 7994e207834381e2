"""The rule that tells the ids which an application has chosen from the other ids that a shard remembers.

A shard remembers a custom id for the whole of `id_ttl`, and refuses new ones if it has too many. zhero also has ids
remembered for its own purposes, such as those of at-most-once jobs. They guard against a repeated call or a returning
node, and can be as many as all jobs together. A shard therefore forgets the oldest of them instead of refusing work.

A job that was cancelled, skipped or discarded *frees* its custom id. The next job with that id gets another internal id
(`next_keyed_id`), and the first internal id becomes its alias. No report, copy or merge can therefore confuse the two.
The two sides of a partition can still give one internal id to different jobs (see `failover/freed_ids.py`).
"""

from zhero._model.schema.ids import JobId, is_child_key, is_derived
from zhero._model.schema.scheduled_runs import scheduled_run_of
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import Header


def has_custom_id(job: JobId, header: Header) -> bool:
    """Return whether the application has chosen the id of a job whose id the shard remembers."""
    if not (header.key or is_derived(job)):  # The header lacks a very long custom id.
        return False
    if header.task == MESSAGE_TASK or (header.step is not None and header.step.flow != job):
        return False
    return not is_child_key(header.key) and scheduled_run_of(header.carried) is None


def can_free_id(job: JobId, header: Header) -> bool:
    """Return whether a job frees its id unless it succeeds. zhero's own ids must recognize a repeated call."""
    return bool(header.key) and has_custom_id(job, header)
