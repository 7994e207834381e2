"""Runs that were lent together with their copy begin when the journal of this node has that copy.

A home need not wait for the receipt of the one member that is to run a job: that member knows best how far it is. Where
it keeps a journal, a run waits here until the receipt is said. So a job that kills its process is on the disk by then,
and one that blocks its loop does not hold up its own enqueue.

To all others such a run is held and has not begun, like one that waits for a slot. After a pause it waits on until
this node knows that it still counts.

State: the runs that wait, by grant. Bound: the loans of this node.
"""

from __future__ import annotations

from collections.abc import Callable

from ..schema.effects import Outbox
from ..schema.values import JobId, Run, ShardId


class Starts:
    """Hands runs to the executor, now or once their copies are written.

    Args:
        receipt_reaches: whether this node's receipt for a shard reaches an entry, or it keeps no copy any more.

    Attributes:
        waiting: shard, number of the entry that is waited for, runs; in the order of their grants.
    """

    def __init__(self, outbox: Outbox, receipt_reaches: Callable[[ShardId, int], bool]) -> None:
        self._outbox = outbox
        self._receipt_reaches = receipt_reaches
        self.waiting: list[tuple[ShardId, int, list[Run]]] = []

    def begin(self, runs: list[Run], shard_id: ShardId, number: int) -> None:
        """Begin these when the copy of that shard has that entry, and after those of it that wait already."""
        if self.waiting or (number and not self._receipt_reaches(shard_id, number)):
            self.waiting.append((shard_id, number, runs))
        else:
            self._outbox.start(runs)

    def settle(self) -> None:
        """Begin those whose copies are written by now."""
        waiting, self.waiting = self.waiting, []
        behind: list[ShardId] = []
        for shard_id, number, runs in waiting:
            if shard_id in behind or (number and not self._receipt_reaches(shard_id, number)):
                behind.append(shard_id)
                self.waiting.append((shard_id, number, runs))
            else:
                self._outbox.start(runs)

    def stop(self, job: JobId) -> None:
        """End a run. One that waits is given to the executor for that, which reports it and never begins it."""
        for _, _, runs in self.waiting:
            self._outbox.start([run for run in runs if run.job == job])
            runs[:] = [run for run in runs if run.job != job]
        self._outbox.stop(job)

    def drop_all(self) -> list[JobId]:
        """Forget the runs that are waiting, and return their jobs."""
        waiting, self.waiting = self.waiting, []
        return [run.job for _, _, runs in waiting for run in runs]
