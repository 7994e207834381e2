"""The rule that decides when the local journal is enough to accept a job.

If all members keep their journals in one directory, a replica is on the same disk as the primary's journal, and any
member recovers that journal when the primary dies (see `runtime/adoption.py`). Waiting for the replica then adds no
safety, but makes the caller wait for another process, which may be busy. Such a job is *accepted locally*: the caller
gets its answer when the journal has the job. The job still starts only when it is committed.

A call whose answer depends on earlier calls is never accepted locally, because a backup that takes the shard over must
give the right answer before the journal is recovered. `enqueue_calls.py` recognizes those calls.
"""

from __future__ import annotations

from ..membership.lifecycle import Stage
from ..replication.log import ShardLog
from .context import Context


def is_journal_enough(context: Context, log: ShardLog, backups: int) -> bool:
    """Return whether a job of this shard is now as safe in the local journal as it would be with `backups` replicas."""
    members = context.members
    directory_id = members.local.directory_id
    if not directory_id or context.limits.wait_for_replica or log.journaled_index is None or log.journal_is_late:
        return False
    # A node that is stopping, or may have been declared dead, is about to lose the shard.
    if members.lifecycle.stage is not Stage.RUNNING or context.readiness.why_not_accept:
        return False
    for member in members.others:  # plain loops, because this runs for every enqueue
        if member.directory_id != directory_id:
            return False
    # Without any replica, the members would report the shard as lost before its journal is recovered.
    for backup in log.backups.values():
        if backup.acked_index >= 0:
            return True
    return not backups
