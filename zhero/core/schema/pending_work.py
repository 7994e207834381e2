"""Dirty flags that show which components of the engine have work to do.

Most messages and calls concern only two or three of about twenty components, and polling all components would take a
third of the time of a job. A component therefore sets its flag when it has work and clears it when it has none, and
`Engine.process_pending` calls only the flagged components. The pending work of a shard is stored in the shard itself,
where the engine can see it without a function call.

A flag that is set needlessly only costs time. A missing flag is a bug, which the `check` method of each component
detects in every simulation. Work that depends only on time has a deadline and no flag.
"""

from __future__ import annotations


class PendingWork:
    """Flags that show which components have work to do in the next call of `Engine.process_pending`.

    Attributes:
        cluster: There is work for membership, failover, the choice of backups or cluster-wide queries. These kinds of
            work are rare and depend on each other, so they share one flag. While this flag is set, the engine calls
            every component. The flag stays set as long as a shard has no primary or too few replicas.
        acks: A local replica has log entries that it must acknowledge to its primary.
        dispatch: There are jobs to assign, or a worker that offered capacity waits for a reply.
        assignments: This node, as a worker, has job results to send, or primaries are waiting for one of its slots.
        journal: There is data to write to the journal.
    """

    __slots__ = ("acks", "assignments", "cluster", "dispatch", "journal")

    def __init__(self) -> None:
        self.cluster = True
        self.acks = self.dispatch = self.assignments = self.journal = False
