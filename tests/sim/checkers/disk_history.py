"""Records the data that each disk has lost, so that checkers know which jobs must survive a restart.

If every node has a journal, a dead node's jobs are still on its disk. A job is then allowed to be lost only if a disk
has lost data.

A disk loses all its data if it is damaged, or if no process ever starts from that disk again. A disk loses only its
most recent writes if the power fails before a sync, or if a sync fails. Those writes hold the jobs that the node
accepted, or received from other nodes, during that time. At the level "auto", a job must survive any number of power
cuts of one host.

A *blackout* kills all processes at the same time. A blackout is *clean* if no other fault was active: no disk lost
data, and all jobs were fully replicated. After a clean blackout, the cluster must continue as if nothing had happened.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..processes.node import SimNode
from .job_history import JobHistory


@dataclass(slots=True)
class DiskLoss:
    """A record that a disk lost all data that was written after the simulation time `since_us`.

    If `since_us` is 0, the disk lost all its data. `machine` is the host of a disk that has lost power at the level
    "auto", and otherwise 0.
    """

    address: str
    at_us: int
    since_us: int
    machine: int = 0


@dataclass(slots=True)
class DiskHistory:
    """The record of the data that disks lost in one simulation, and of its blackouts.

    A *blackout* kills all processes at once.

    Attributes:
        losses: Every loss of data from a disk.
        clean_blackout_victims: The processes that were killed in a blackout while no other fault was active.
        blackouts_us: The times of all blackouts.
        last_takeover_us: The last time that a backup took over the shard of a dead node.
    """

    all_have_journals: bool = False
    losses: list[DiskLoss] = field(default_factory=list[DiskLoss])
    clean_blackout_victims: set[SimNode] = field(default_factory=set[SimNode])
    blackouts_us: list[int] = field(default_factory=list[int])
    last_takeover_us: int = -1

    def record_loss(self, address: str, at_us: int, since_us: int = 0, machine: int = 0) -> None:
        """Record that a disk lost the data written since `since_us`."""
        self.losses.append(DiskLoss(address, at_us, since_us, machine))

    def addresses_that_may_have_lost(self, history: JobHistory) -> set[str]:
        since_us = history.accepted_us
        later_losses = [loss for loss in self.losses if loss.at_us >= since_us]
        if len({loss.machine for loss in later_losses}) == 1 and later_losses[0].machine:
            return set()
        has_total_loss = any(not loss.since_us for loss in later_losses)
        # A job from the intake is accepted before its primary writes it.
        written_us = max(since_us, history.journaled_us) if history.is_accepted_locally else since_us
        moved = history.moved_count > 0 or has_total_loss
        return {loss.address for loss in later_losses if not loss.since_us or moved or written_us >= loss.since_us}

    def find_loss_of_write(self, address: str, written_us: int) -> DiskLoss | None:
        """Return the loss that has removed what a disk wrote at `written_us`, if any."""
        losses = (loss for loss in self.losses if loss.address == address)
        return next((loss for loss in losses if loss.since_us <= written_us <= loss.at_us), None)

    def may_have_lost_all(self, written_us: Mapping[str, int]) -> bool:
        """Return whether each address has lost its write, through faults that the durability level does not cover."""
        losses = [self.find_loss_of_write(address, at_us) for address, at_us in written_us.items()]
        machines = {loss.machine for loss in losses if loss is not None}
        # At the level "auto", a confirmed write must survive the power cuts of one host.
        return all(losses) and (len(machines) > 1 or 0 in machines)

    def lost_since(self, at_us: int) -> bool:
        """Return whether any disk has lost data since `at_us`."""
        return any(loss.at_us >= at_us for loss in self.losses)
