"""Flow control on a worker: how many jobs each primary may assign to this node.

A primary's *window* is the number of its jobs that this node will hold at once. Normally every window is open: each
primary may assign as many jobs as this node has slots, and an idle cluster exchanges no messages.

When a primary has ready jobs and finds no free slot, it joins a queue, and windows are *throttled*. Each slot that
becomes free is then offered to one waiting primary, in round-robin order, so that a flood from one primary cannot block
a single job from another. A primary with nothing left to assign replies `NoWork`. The windows open again when the queue
is empty.
"""

from __future__ import annotations

from ..membership.member_list import MemberList
from ..schema.effects import Outbox
from ..schema.members import Incarnation
from ..schema.messages import NoWork, WindowUpdate, WorkAvailable


class FlowControl:
    """The windows of the primaries that assign jobs to this node.

    Attributes:
        counts: The number of assignments that this node holds from each primary. Zero counts are omitted.
        waiting: The primaries that found no free slot, in the order in which they will be served.
        offered: The number of slots offered to each primary that has not replied yet.
        throttled: The primaries whose window is not open.
    """

    def __init__(self, member_list: MemberList, outbox: Outbox) -> None:
        self._member_list = member_list
        self._outbox = outbox
        self._is_local_turn = True
        self.counts: dict[Incarnation, int] = {}
        self.waiting: dict[Incarnation, None] = {}
        self.offered: dict[Incarnation, int] = {}
        self.throttled: dict[Incarnation, None] = {}

    def add_count(self, primary: Incarnation, change: int) -> None:
        """Add `change`, which may be negative, to the number of assignments held from `primary`."""
        count = self.counts.pop(primary, 0) + change
        if count:
            self.counts[primary] = count

    def next_window(self, primary: Incarnation, *, is_closed: bool) -> int | None:
        """Return the window to send to `primary` after some of its assignments have ended.

        None means as many jobs as this node has slots. `is_closed` is true if this node accepts no new jobs.
        """
        if primary in self.throttled or self.waiting:
            self.throttled[primary] = None
            return self.counts.get(primary, 0)
        local = self._member_list.local
        return local.capacity if local.capacity > local.slots and not is_closed else None

    def throttle(self, primary: Incarnation) -> int:
        """Limit the window of `primary` to the assignments held from it now, and return that window."""
        self.throttled[primary] = None
        return self.counts.get(primary, 0)

    def offer_slots(self, free_count: int, has_local_work: bool) -> None:
        """Offer `free_count` slots to the waiting primaries, or open all windows if no primary is waiting.

        If `has_local_work` is true, the ready jobs of this node's own shards get every second turn.
        """
        local = self._member_list.local
        remaining, share = free_count, 1
        # Capacity exceeds slots while jobs are short. Offering one slot at a time would then cost a round trip per job.
        if local.capacity > local.slots and self.waiting:
            share = max(1, remaining // (len(self.waiting) + has_local_work))
        while remaining > 0 and self.waiting:
            if has_local_work and self._is_local_turn:
                self._is_local_turn = False
                remaining -= share  # leave these slots free for local jobs
                continue
            self._is_local_turn = True
            primary = next(iter(self.waiting))
            del self.waiting[primary]
            count = min(share, remaining)
            self.offered[primary] = count
            self.throttled[primary] = None
            self._outbox.send_reliable(primary, WindowUpdate(self.counts.get(primary, 0) + count))
            remaining -= count
        if not self.waiting and not self.offered and self.throttled and free_count > 0:
            for primary in self.throttled:
                self._outbox.send_reliable(primary, WindowUpdate(None))
            self.throttled.clear()

    def handle_no_work(self, sender: Incarnation, message: NoWork) -> None:
        """Withdraw the slots offered to a primary that has no jobs for them."""
        self.offered.pop(sender, None)
        self.waiting.pop(sender, None)

    def handle_work_available(self, sender: Incarnation, message: WorkAvailable) -> None:
        """Add a primary that has ready jobs to the queue, unless an offer is already on its way to it."""
        if sender not in self.offered:
            self.waiting[sender] = None
            self._outbox.pending_work.assignments = True

    def forget(self, primary: Incarnation) -> None:
        """Stop offering slots to a primary that is no longer a member."""
        for table in (self.waiting, self.offered, self.throttled):
            table.pop(primary, None)

    def cancel_offers(self) -> None:
        """Empty the queue and withdraw all offers, because this node is leaving."""
        self.waiting.clear()
        self.offered.clear()

    def reset_after_rejoin(self) -> None:
        """Open all windows. The primaries see this node as a new member and have forgotten its old windows."""
        self.cancel_offers()
        self.throttled.clear()
