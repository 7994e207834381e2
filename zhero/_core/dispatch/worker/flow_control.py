"""Flow control on a worker: how many jobs each primary may assign to this node.

A primary's *window* is the number of its jobs that this node will hold at once. Normally every window is open: each
primary may assign as many jobs as this node has slots, and an idle cluster exchanges no messages.

When a primary has ready jobs and finds no free slot, the primary joins a queue, and the windows are *throttled*: each
is reduced to the jobs that are already assigned. The slots that become free are then divided between the waiting
primaries, and those that have received the fewest go first. So a large backlog on one primary cannot block a single job
from another primary. A primary with nothing left to assign replies `NoWork`. The windows open again when the queue is
empty.

Every free slot is offered at once. If the queue is empty, it goes to a primary that has not yet replied to an earlier
offer, because the slot would otherwise stay idle for an additional round trip.

Each slot pool has its own flow control.
"""

from collections import Counter
from collections.abc import Collection, Iterable

from zhero._model.schema.batching import slots_for
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.messages import WindowUpdate
from zhero._model.schema.values import Run

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList, SlotPool

LOCAL_TURNS_MAX_COUNT = 4
"""How often a node assigns its own jobs to a pool for which another primary waits, before it keeps a slot for that."""


class FlowControl:
    """Limits how many jobs each primary can assign to this worker at once. This limit is called the *window*.

    Attributes:
        counts: The number of assignments that this node holds from each primary. Zero counts are omitted.
        items: Those of the assignments that share their slots.
        waiting: The primaries that found no free slot, in the order of their arrival.
        offered: The number of slots offered to each primary that has not replied yet.
        throttled: The primaries that may assign further jobs only when they are offered a slot.
        local_turn_count: How often this node has assigned its own jobs since the last offer, while a primary waited.
    """

    def __init__(self, pool: SlotPool, member_list: MemberList, effects: EffectBuffer) -> None:
        self.pool = pool
        self._member_list = member_list
        self._effects = effects
        self._is_local_turn = True
        self._received: dict[Incarnation, int] = {}  # the slots offered to each primary while it has been competing
        self._offered_totals: dict[Incarnation, int] = {}
        self.local_turn_count = 0
        self.counts: dict[Incarnation, int] = {}
        self.items = HeldItems()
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

    def _slot_count(self, primary: Incarnation) -> int:
        """Return the number of slots for which the jobs of `primary` count."""
        return self.counts.get(primary, 0) - (self.items.shared_count(primary) if self.items.counts else 0)

    def next_window(self, primary: Incarnation, *, accepts_jobs: bool) -> int | None:
        """Return the new limit on how many jobs `primary` can assign to this node at once.

        Call this after some jobs of that primary have finished. None means that the limit is this node's number of
        slots. `accepts_jobs` is false while this node is stopping.
        """
        if primary in self.throttled or self.waiting:
            self.throttled[primary] = None
            return self._slot_count(primary) + self.offered.get(primary, 0)
        pool = self.pool
        return pool.capacity if pool.capacity > pool.slots and accepts_jobs else None

    def throttle(self, primary: Incarnation) -> int:
        """Stop `primary` from assigning more jobs to this node. Return the slots that its jobs use."""
        self.throttled[primary] = None
        return self._slot_count(primary)

    def announce_capacity(self) -> None:
        """Send a larger window to the primaries whose items are collected here, and so cause no result soon."""
        for primary in self.items.primaries:
            is_remote = primary != self._member_list.local.incarnation and primary in self._member_list
            if is_remote and primary not in self.throttled and self.pool.capacity > self.pool.slots:
                window = self.next_window(primary, accepts_jobs=True)
                self._effects.send_reliable(primary, WindowUpdate(window, self.pool.name))
        self._effects.pending_work.dispatch = self._effects.pending_work.assignments = True

    def offer_slots(self, free_count: int, has_local_work: bool) -> None:
        """Offer `free_count` free slots to the primaries that are waiting for a slot.

        If no primary is waiting, every primary may again assign as many jobs as this node has slots.

        If `has_local_work` is true, half of the slots are kept for the ready jobs of this node's own shards.
        """
        if free_count <= 0:
            return
        if self.waiting:
            self._divide(free_count - self._take_local_share(free_count, has_local_work), self.waiting)
        elif not self.offered:
            for primary in self.throttled:
                self._effects.send_reliable(primary, WindowUpdate(None, self.pool.name))
            self.throttled.clear()
            self._received.clear()
        elif not has_local_work:
            self._divide(free_count, [*filter(self._is_prompt, self.offered)])

    def _in_turn(self, primaries: Collection[Incarnation]) -> list[Incarnation]:
        """Return `primaries`, starting with the one that has received the fewest slots."""
        received = self._received
        # A primary that is new, or has taken fewer slots for a long time, may catch up by only one round of the pool.
        floor = max(received.values(), default=0) - self.pool.slots
        for primary in primaries:
            received[primary] = max(floor, received.get(primary, floor))
        return sorted(primaries, key=received.__getitem__)

    def _take_local_share(self, free_count: int, has_local_work: bool) -> int:
        """Return how many free slots to leave for this node's own jobs. An odd slot goes to each side in turn."""
        has_turn = self._is_local_turn and not self.owes_slot
        self._is_local_turn = not (has_local_work and has_turn and free_count % 2)
        return (free_count + has_turn) // 2 if has_local_work else 0

    def _divide(self, count: int, primaries: Collection[Incarnation]) -> None:
        """Offer `count` slots to `primaries` in equal shares. Those whose turn it is get the remainder."""
        served = self._in_turn(primaries)[:count]
        for position, primary in enumerate(served):
            share = -(-count // (len(served) - position)) if self._is_prompt(primary) else 1
            count -= share
            self.local_turn_count = 0
            self.waiting.pop(primary, None)
            self.offered[primary] = self.offered.get(primary, 0) + share
            self._received[primary] += share
            self._offered_totals[primary] = total = self._offered_totals.get(primary, 0) + share
            self.throttled[primary] = None
            window = self._slot_count(primary) + self.offered[primary]
            self._effects.send_reliable(primary, WindowUpdate(window, self.pool.name, total))

    def _is_prompt(self, primary: Incarnation) -> bool:
        member = self._member_list.get(primary)
        return member is not None and member.state is MemberState.ALIVE and not member.is_lagging

    def keep_later_offers(self, primary: Incarnation, answered_total: int, max_count: int) -> None:
        """Keep the slots of the offers that `primary` had not received when it assigned jobs. It will reply to them."""
        count = min(max_count, self._offered_totals.get(primary, 0) - answered_total)
        if count > 0:
            self.offered[primary] = count

    def reclaim_offers(self) -> None:
        """Free the slots that are offered to a blocked or suspected primary, except for one, which keeps its turn."""
        # If the primary uses the whole offer after all, the jobs that find no slot are returned.
        for primary, count in self.offered.items():
            if count > 1 and not self._is_prompt(primary):
                self.offered[primary] = 1

    def handle_no_work(self, sender: Incarnation) -> None:
        """Withdraw the slots offered to a primary that has no jobs for them."""
        self.offered.pop(sender, None)
        self.waiting.pop(sender, None)

    def handle_work_available(self, sender: Incarnation) -> None:
        """Record that a primary with ready jobs is waiting for a free slot, unless a slot was already offered to it."""
        if sender not in self.offered:
            self.waiting[sender] = None
            self._effects.pending_work.assignments = True

    def forget(self, primary: Incarnation) -> None:
        """Stop offering slots to a primary that is no longer a member."""
        for table in (self.waiting, self.offered, self.throttled, self._received, self._offered_totals):
            table.pop(primary, None)

    def cancel_offers(self) -> None:
        """Withdraw all offers of slots and forget the waiting primaries, because this node is leaving."""
        self.waiting.clear()
        self.offered.clear()
        self._received.clear()

    def reset_after_rejoin(self) -> None:
        """Reset flow control after this node has rejoined the cluster as a new member.

        Every primary may again assign as many jobs as this node has slots.
        """
        self.cancel_offers()
        self.throttled.clear()


# --- held items -------------------------------------------------------------------------------------------------------
# The items of batch tasks that a slot pool of this worker holds, and the slots for which they count.


class HeldItems:
    """Counts the assigned jobs that may share a call (see `_model/schema/batching.py`).

    Attributes:
        counts: The number of items by primary, task and batch size. Zero counts are omitted.
    """

    def __init__(self) -> None:
        self.counts: dict[tuple[Incarnation, str, int], int] = {}

    def add(self, primary: Incarnation, runs: Iterable[Run], change: int) -> None:
        """Add `change` for each of the runs that is an item."""
        kinds = [(run.header.task, run.batching.size) for run in runs if run.batching is not None]
        for (task, size), run_count in Counter(kinds).items() if kinds else ():
            if count := self.counts.pop((primary, task, size), 0) + change * run_count:
                self.counts[primary, task, size] = count

    @property
    def primaries(self) -> list[Incarnation]:
        return list({primary: None for primary, _, _ in self.counts})

    def shared_count(self, primary: Incarnation | None = None) -> int:
        """Return by how much the items of one primary, or of all, exceed the slots for which they count."""
        totals: Counter[tuple[str, int]] = Counter()
        for (source, task, size), count in self.counts.items():
            if primary is None or source == primary:
                totals[task, size] += count
        return sum([count - slots_for(count, size) for (_, size), count in totals.items()])


class SlotBudget:
    """The free slots that the jobs of one assignment may use. A slot admits one job, or the items of one call."""

    def __init__(self, free_count: int) -> None:
        self.free_count = free_count
        self._room: dict[str, int] = {}  # by task, the further items that fit into its last slot

    def take(self, run: Run) -> bool:
        """Make room for a run, and return False if there is none."""
        task = run.header.task
        if run.batching is not None and self._room.get(task, 0) > 0:
            self._room[task] -= 1
            return True
        if self.free_count <= 0:
            return False
        self.free_count -= 1
        if run.batching is not None:
            self._room[task] = run.batching.size - 1
        return True
