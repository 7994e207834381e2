"""The gate rule for transferred jobs, which can be in two shards that share no log (see `shard/transferred.py`).

Each gate survey also compares the shard with the members' copies of the other kind. The delayed shard removes the jobs
that an own shard has finished. An own shard gives up the jobs that the delayed shard has already received.
"""

from zhero._model.schema.entries import HoldEnded
from zhero._model.schema.messages import QueryAssignments
from zhero._model.schema.records import JobOrigin
from zhero._model.schema.values import JobState
from zhero._model.schema.versions import NO_VERSION

from ..dispatch.occurrences import drop_silently
from ..replication.log import ShardLog
from ..replication.roles import Role
from .context import FailoverContext
from .job_merge import continue_transfers
from .mail_merge import forward_unknown_letters


def unfinished_transfers(log: ShardLog | None) -> list[JobOrigin]:
    """Return the unfinished jobs that a delayed shard has received from own shards."""
    if log is None or log.name != "delayed":
        return []
    return [item for item in log.shard.lineage.transferred.export() if log.shard.jobs.is_live(item[0])]


def compare_transfers(context: FailoverContext, query: QueryAssignments) -> list[JobOrigin]:
    """Return the transferred jobs that the sender of a query must not start, judging by this node's copies."""
    shards = [log.shard for log in context.shards] + [item.shard for _, item in context.replicas if item.is_complete]
    others, logs = [shard for shard in shards if shard.name != query.shard_id.name], set(query.logs)
    if query.shard_id.name == "own":
        return list({item: None for shard in others for item in shard.lineage.transferred.export() if item[1] in logs})
    give_up_transfers(context.shards.own, query.transferred)
    return [item for item in query.transferred if any(shard.has_finished(*item) for shard in others)]


def give_up_transfers(log: ShardLog, jobs: list[JobOrigin]) -> None:
    """Make sure that a local shard does not start these jobs, because a shard of the other kind has newer state."""
    shard, listed = log.shard, set(jobs) if log.role is Role.SERVING else set[JobOrigin]()
    if log.name == "delayed":
        records = [shard.jobs.find_record(item[0]) for item in unfinished_transfers(log) if item in listed]
        # A job that has absorbed a later call must run for that call.
        finished = [it for it in records if it and it.params_version == NO_VERSION and not it.aliases]
        drop_silently(log, [record.job for record in finished])
        for record in finished:  # The own shard has had only the letters from before the transfer.
            earlier = {it.log_id: it.index for it in record.mailbox if it.log_id not in shard.lineage.known}
            forward_unknown_letters(log, record, earlier, record.enqueued_at_ms)
        return
    # The owner may not have committed such a job yet, so it is removed only after a confirmed transfer.
    same = [item[0] for item in shard.lineage.export(dict.fromkeys(job for job, _, _ in jobs)) if item in listed]
    if held := [job for job in same if shard.jobs.state(job) is JobState.HELD]:
        log.append(HoldEnded(held))
    continue_transfers(log, same)
