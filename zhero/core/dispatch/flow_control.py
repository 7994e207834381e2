"""Flow control on a worker: how many jobs each primary may assign to this node.

A primary's *window* is the number of its jobs that this node will hold at once. Normally every window is open: each
primary may assign as many jobs as this node has slots, and an idle cluster exchanges no messages.

When a primary has ready jobs and finds no free slot, the primary joins a queue, and the windows are *throttled*: each
is reduced to the jobs that are already assigned. Each slot that becomes free is then offered to one waiting primary, in
round-robin order, so that a large backlog on one primary cannot block a single job from another primary. A primary with
nothing left to assign replies `NoWork`. The windows open again when the queue is empty.

Each slot pool has its own flow control.
"""

from __future__ import annotations

from ..membership.member_list import SlotPool
from ..schema.effects import Outbox
from ..schema.members import Incarnation
from ..schema.messages import WindowUpdate

LOCAL_TURNS_MAX_COUNT = 4
"""How often a node assigns its own jobs to a pool for which another primary waits, before it keeps a slot for that."""


class FlowControl:
    """Limits how many jobs each primary can assign to this worker at once. This limit is called the *window*.

    Attributes:
        counts: The number of assignments that this node holds from each primary. Zero counts are omitted.
        waiting: The primaries that found no free slot, in the order in which they will be served.
        offered: The number of slots offered to each primary that has not replied yet.
        throttled: The primaries that may assign further jobs only when they are offered a slot.
        local_turn_count: How often this node has assigned its own jobs since the last offer, while a primary waited.
    """

    def __init__(self, pool: SlotPool, outbox: Outbox) -> None:
        self.pool = pool
        self._outbox = outbox
        self._is_local_turn = True
        self.local_turn_count = 0
        self.counts: dict[Incarnation, int] = {}
        self.waiting: dict[Incarnation, None] = {}
        self.offered: dict[Incarnation, int] = {}
        self.throttled: dict[Incarnation, None] = {}

    @property
    def owes_slot(self) -> bool:
        """Whether the next free slot is reserved for a waiting primary. The node's own jobs otherwise get it first."""
        return self.local_turn_count >= LOCAL_TURNS_MAX_COUNT and bool(self.waiting)

    def add_count(self, primary: Incarnation, change: int) -> None:
        """Add `change` to the count of jobs that `primary` has assigned to this node. `change` can be negative."""
        count = self.counts.pop(primary, 0) + change
        if count:
            self.counts[primary] = count

    def next_window(self, primary: Incarnation, *, accepts_jobs: bool) -> int | None:
        """Return the new limit on how many jobs `primary` can assign to this node at once.

        Call this after some jobs of that primary have finished. None means that the limit is this node's number of
        slots. `accepts_jobs` is false while this node is stopping.
        """
        if primary in self.throttled or self.waiting:
            self.throttled[primary] = None
            return self.counts.get(primary, 0)
        pool = self.pool
        return pool.capacity if pool.capacity > pool.slots and accepts_jobs else None

    def throttle(self, primary: Incarnation) -> int:
        """Stop `primary` from assigning more jobs to this node. Return how many of its jobs this node currently has."""
        self.throttled[primary] = None
        return self.counts.get(primary, 0)

    def offer_slots(self, free_count: int, has_local_work: bool) -> None:
        """Offer `free_count` free slots to the primaries that are waiting for a slot, in round-robin order.

        If no primary is waiting, every primary may again assign as many jobs as this node has slots.

        If `has_local_work` is true, every second slot is kept for the ready jobs of this node's own shards.
        """
        pool = self.pool
        remaining, share = free_count, 1
        # The pool is prefetching. Offering one slot at a time would then cost a round trip per job.
        if pool.capacity > pool.slots and self.waiting:
            share = max(1, remaining // (len(self.waiting) + has_local_work))
        while remaining > 0 and self.waiting:
            if has_local_work and self._is_local_turn and not self.owes_slot:
                self._is_local_turn = False
                remaining -= share  # leave these slots free for local jobs
                continue
            self._is_local_turn, self.local_turn_count = True, 0
            primary = next(iter(self.waiting))
            del self.waiting[primary]
            count = min(share, remaining)
            self.offered[primary] = count
            self.throttled[primary] = None
            self._outbox.send_reliable(primary, WindowUpdate(self.counts.get(primary, 0) + count, pool.name))
            remaining -= count
        if not self.waiting and not self.offered and self.throttled and free_count > 0:
            for primary in self.throttled:
                self._outbox.send_reliable(primary, WindowUpdate(None, pool.name))
            self.throttled.clear()

    def handle_no_work(self, sender: Incarnation) -> None:
        """Withdraw the slots offered to a primary that has no jobs for them."""
        self.offered.pop(sender, None)
        self.waiting.pop(sender, None)

    def handle_work_available(self, sender: Incarnation) -> None:
        """Record that a primary with ready jobs is waiting for a free slot, unless a slot was already offered to it."""
        if sender not in self.offered:
            self.waiting[sender] = None
            self._outbox.pending_work.assignments = True

    def forget(self, primary: Incarnation) -> None:
        """Stop offering slots to a primary that is no longer a member."""
        for table in (self.waiting, self.offered, self.throttled):
            table.pop(primary, None)

    def cancel_offers(self) -> None:
        """Withdraw all offers of slots and forget the waiting primaries, because this node is leaving."""
        self.waiting.clear()
        self.offered.clear()

    def reset_after_rejoin(self) -> None:
        """Reset flow control after this node has rejoined the cluster as a new member.

        Every primary may again assign as many jobs as this node has slots.
        """
        self.cancel_offers()
        self.throttled.clear()
