"""The log entries that give a member a new incarnation in the jobs of a shard."""

from zhero._model.schema.entries import PrimaryRejoined, WorkerRejoined
from zhero._model.schema.members import Incarnation

from .parts import ShardParts


def apply_primary_rejoined(shard: ShardParts, entry: PrimaryRejoined) -> None:
    old, shard.primary = shard.primary, entry.primary
    if entry.restarted:
        _retarget_after_restart(shard, old)
    else:
        _rename_member(shard, old, shard.primary)


def apply_worker_rejoined(shard: ShardParts, entry: WorkerRejoined) -> None:
    _rename_member(shard, entry.old, entry.new)


def _rename_member(shard: ShardParts, old: Incarnation, new: Incarnation) -> None:
    """Replace a member's `old` incarnation with its `new` incarnation in all jobs that refer to the member.

    These are the jobs that are assigned to the member or reserved for it.
    """
    shard.jobs.move_assigned(old, new)
    for record in (*shard.jobs.records.values(), *shard.jobs.dead.values()):
        if record.worker == old:
            record.worker = new
        if record.target == old:
            record.target = new
    for broadcast in shard.jobs.broadcasts.values():
        broadcast.pending.update({job: new for job, member in broadcast.pending.items() if member == old})
    shard.queue.rename_member(old, new)


def _retarget_after_restart(shard: ShardParts, old: Incarnation) -> None:
    """Update the shard after its primary has restarted.

    The shard's epoch increases. Unassigned jobs that were reserved for the `old` process are now reserved for the
    new process.
    """
    # Fencing tokens are derived from the epoch, and must increase after a restart.
    shard.epoch += 1
    # The reserved jobs belong to broadcasts.
    for record in (*shard.jobs.records.values(), *shard.jobs.dead.values()):
        if record.target == old and record.worker is None:
            record.target = shard.primary
            broadcast = shard.jobs.broadcasts.get(record.parent)
            if broadcast is not None and record.job in broadcast.pending:
                broadcast.pending[record.job] = shard.primary
    shard.queue.rename_member(old, shard.primary)
