"""Dirty flags that show which components of the engine have work to do.

A component sets its flag when it has work, and clears the flag when it has none. `Engine.process_pending` calls only
the components whose flag is set. Shards have no flag here, because each shard stores its own pending work. Timed work
uses a deadline instead of a flag.
"""


# Most messages concern only two or three of about twenty components. Without flags, polling all components would take a
# third of the time of a job. A flag that is set needlessly only costs time. A missing flag is a bug, which the `check`
# method of each component detects in every simulation.
class PendingWork:
    """Flags that show which components have work to do in the next call of `Engine.process_pending`.

    Attributes:
        cluster: There is work for membership, failover, the choice of backups or cluster-wide queries. While this flag
            is set, the engine calls every component.
        acks: A replica on this node has log entries that it has not yet acknowledged to its primary.
        dispatch: This node has jobs to assign, or must reply to a worker that has asked for jobs.
        assignments: This node, as a worker, has jobs to start, reports to send, or offers of free capacity to make.
        journal: There is data to write to the journal.
    """

    __slots__ = ("acks", "assignments", "cluster", "dispatch", "journal")

    def __init__(self) -> None:
        # Cluster work is rare, and its kinds depend on each other, so they share one flag. The flag stays set as long
        # as a shard has no primary or too few replicas.
        self.cluster = True
        self.acks = self.dispatch = self.assignments = self.journal = False
