"""Recover jobs from orphaned journals while a node runs.

Each node locks one slot, a numbered data directory of its project (see `journal/data_dir.py`). A journal is *orphaned*
if no process has locked its slot. This happens when a node is killed and not restarted, and in a server reload, where
the old processes still hold their slots when the new ones start.

For each orphaned journal, this process briefly runs a *recovery node*: a second node with that journal, the identity
stored in it, and no workers. Like any restarted node, it finds out which shards it is still the primary of. It then
leaves the cluster, which hands off its jobs. This module therefore makes no decisions about jobs, and a crash during
recovery leaves only another orphaned journal. A journal that ends up empty is removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from ..cluster.addresses import is_loopback
from ..cluster.directory import format_endpoint, parse_endpoint
from ..core.limits import NAME_MAX_LENGTH
from ..core.schema.facts import DiskFailed, EngineEvent, IdentityTaken
from ..core.schema.requests import MemberStatus
from ..core.schema.values import MemberState, NodeId
from ..errors import DataDirInvalid, DataDirLocked, NotRunning, ZheroError
from ..logger import LOG
from .blocking import in_thread
from .driver import Driver, Setup, journal_in
from .journal.data_dir import DataDir, last_holders, unheld
from .lookups import RECOVERY_WAIT_S, REPEAT_S
from .network.network import Site

FIRST_S = 1.0
"""Delay of the first scan, so that nodes that start at the same time can lock their own slots first."""
WAITING_S = 0.5
"""Time between scans while this node waits for its former peers."""
LOOK_S = 5.0
SOON_S = 0.5
"""Delay of the scan after a member has left or died. Its process releases its slot last."""
AGAIN_S = 60.0
"""Time before the next attempt on a slot that could not be used or still has a journal after recovery."""
LOOK_AT_GUESTS_S = 0.05
SETTLE_S = 10.0
"""Time, on top of `solo_after`, for a recovery node to find out which shards it is still the primary of."""
HAND_OVER_S = 5.0
"""Time for a recovery node to leave. Jobs that it has not handed off stay in its journal for a later attempt."""
HURRY_S = 2.0
"""Time for recovery nodes to finish reconciling once this node starts to leave."""
GUESTS_MAX_COUNT = 8
"""Limit on concurrent recovery nodes. Each needs four threads and a connection to every member."""
_GUEST_NAME = re.compile(r"-journal-\d+$")


def may_have_guests(site: Site, endpoint: str, *, majority: bool) -> bool:
    """Return whether a second node in this process could be an ordinary member. This node listens at `endpoint`.

    A recovery node listens on a random port, which all members must be able to reach. It would also count towards a
    majority, so there are no recovery nodes in majority mode.
    """
    host, port = parse_endpoint(site.bind) or ("", 0)
    _, advertised = parse_endpoint(site.advertise or "") or ("", 0)
    _, own = parse_endpoint(endpoint) or ("", 0)
    # If another local node has the configured port, this node already depends on other ports being reachable.
    is_free = is_loopback(host) or port != own
    return is_free and not advertised and not majority


class Adoption:
    """A background task that scans for orphaned journals and recovers them.

    Args:
        setup: The setup of the node in this process.
        roots: Returns the directories that contain slots.
        durability: The durability level of this node's own journal.
        members: Returns this node's member list.
        is_waiting_for_peers: Returns whether this node still waits for its former peers.
    """

    def __init__(
        self,
        setup: Setup,
        roots: Callable[[], Iterable[Path]],
        durability: str,
        members: Callable[[], list[MemberStatus]],
        waits: Callable[[], bool],
    ) -> None:
        self._setup = setup
        self._roots = roots
        self._durability = durability
        self._members = members
        self._waits = waits
        self._later: dict[Path, float] = {}
        self._guests: list[_Guest] = []
        self._wanted = asyncio.Event()
        self._ends = asyncio.Event()
        self._until = math.inf  # when recovery nodes must leave, reconciled or not
        self._task: asyncio.Task[None] | None = None
        self._recovering_until = -math.inf
        self._watcher: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Start scanning."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="zhero-adoption")
        self._expect_recovery()

    def look_soon(self) -> None:
        """Scan early, because a member has left or died."""
        self._wanted.set()
        self._expect_recovery()

    def is_recovering(self) -> bool:
        """Return whether a slot may have jobs or results that no member knows yet."""
        return time.monotonic() < self._recovering_until and not self._ends.is_set()

    def end(self) -> None:
        """Stop scanning. Running recovery nodes may finish their handoff, since aborting it would run jobs twice."""
        if not self._ends.is_set():
            self._until = min(self._until, time.monotonic() + HURRY_S)
            self._ends.set()
            self._wanted.set()

    async def close(self) -> None:
        """Stop scanning, and wait until all recovery nodes are closed."""
        self.end()
        task = self._task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([task, self._watcher or task])
        for guest in self._guests:  # any that remain ran on a loop that has been closed
            await guest.close()

    def let_go(self) -> None:
        """Close the descriptors that a forked child has inherited from the recovery nodes."""
        for guest in self._guests:
            guest.let_go()

    async def _run(self) -> None:
        await self._wait(FIRST_S)
        with contextlib.suppress(NotRunning):  # the node has stopped by itself
            while not self._ends.is_set():
                waits = self._waits()
                found = await in_thread("zhero-journals", partial(self._find, self._nodes(), waits=waits))
                self._guests = [self._guest(held) for held in found]
                if self._guests:
                    await self._have_guests()
                else:
                    await self._wait(WAITING_S if waits else LOOK_S)

    def _nodes(self) -> Collection[NodeId]:
        return {it.member.incarnation.node for it in self._alive()}

    def _alive(self) -> list[MemberStatus]:
        return [it for it in self._members() if it.state in (MemberState.ALIVE, MemberState.SUSPECT)]

    async def _wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wanted.wait()
            if not self._ends.is_set():
                self._wanted.clear()
                await asyncio.sleep(SOON_S)

    # --- recovery progress --------------------------------------------------------------------------------------------

    def _expect_recovery(self) -> None:
        self._recovering_until = time.monotonic() + RECOVERY_WAIT_S
        if not self._ends.is_set() and (self._watcher is None or self._watcher.done()):
            self._watcher = asyncio.get_running_loop().create_task(self._watch_recovery(), name="zhero-recovery")

    async def _watch_recovery(self) -> None:
        with contextlib.suppress(NotRunning):  # the node has stopped by itself
            while self.is_recovering():
                holders = await in_thread("zhero-journals", partial(last_holders, self._roots()))
                if self._is_recovered(holders):
                    self._recovering_until = -math.inf
                    return
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REPEAT_S):
                        await self._ends.wait()

    def _is_recovered(self, holders: dict[Path, int]) -> bool:
        """Return whether each journal belongs to a regular member, ignoring those whose recovery is postponed.

        A lock proves nothing: its holder may be a node that has not joined yet, or a recovery node that is still
        handing off.
        """
        now, visited = time.monotonic(), {guest.folder for guest in self._guests}
        pids = [pid for folder, pid in holders.items() if folder in visited or self._later.get(folder, now) <= now]
        members = [it.member.pid for it in self._alive() if not _GUEST_NAME.search(it.member.name)]
        return Counter(pids) <= Counter(members)

    # --- scanning -----------------------------------------------------------------------------------------------------

    def _find(self, alive: Collection[NodeId], *, waits: bool) -> list[DataDir]:
        """Lock and return the orphaned slots that need a recovery node. This blocks, so it runs in a thread."""
        found: list[DataDir] = []
        now = time.monotonic()
        for folder in [folder for root in self._roots() for folder in unheld(root)]:
            if self._later.get(folder, now) > now or len(found) == GUESTS_MAX_COUNT:
                continue
            try:
                held = DataDir(folder)
            except DataDirLocked:  # a starting node has just locked it
                continue
            except DataDirInvalid:  # it belongs to another machine or user
                self._later[folder] = now + AGAIN_S
                continue
            # Even an empty journal may belong to a former peer that this node is waiting for.
            if waits or _is_needed(held, alive):
                found.append(held)
            else:
                held.close()
        return found

    # --- recovery nodes -----------------------------------------------------------------------------------------------

    async def _have_guests(self) -> None:
        """Start the recovery nodes, wait until they have reconciled their shards, and hand off their jobs."""
        # Start them together: former peers have replicas of each other's shards and wait for each other.
        await asyncio.gather(*[guest.open() for guest in self._guests])
        if not self._ends.is_set():
            self._until = time.monotonic() + self._setup.limits.solo_after_ms / 1000 + SETTLE_S
        while time.monotonic() < self._until and not all(guest.is_settled for guest in self._guests):
            await asyncio.sleep(LOOK_AT_GUESTS_S)
        alive = self._nodes()
        remaining = await asyncio.gather(*[guest.hand_over(alive) for guest in self._guests])
        for guest, has_journal in zip(self._guests, remaining, strict=True):
            if has_journal:  # an emptied slot may soon have the journal of another node
                self._later[guest.folder] = time.monotonic() + AGAIN_S
        self._guests = []

    def _guest(self, held: DataDir) -> _Guest:
        site = self._setup.site
        host, _ = parse_endpoint(site.bind) or ("", 0)
        name = f"{site.name[: NAME_MAX_LENGTH - 12]}-journal-{held.folder.name}"
        setup = replace(
            self._setup,
            site=replace(site, name=name, bind=format_endpoint(host, 0)),
            workers=0,
            limits=replace(self._setup.limits, journal_wait_ms=0),  # a handoff counts only once it is in the journal
            is_journal_optional=False,
            on_failure=lambda: None,
            heard=lambda: False,
            journal=partial(journal_in, held.folder, site.cluster, self._durability),
        )
        return _Guest(held, setup)


class _Guest:
    """A temporary node that hands off the jobs of one orphaned journal."""

    def __init__(self, held: DataDir, setup: Setup) -> None:
        self.folder = held.folder
        self._held = held
        self._stack = AsyncExitStack()
        self._driver = Driver(replace(setup, on_fact=self._hear), {}, _quiet())
        self._is_open = False

    async def open(self) -> None:
        """Join the cluster. On failure, log a warning and leave the journal unchanged."""
        LOG.info("· recovering orphaned journal path=%s", self._held.folder)
        try:
            await self._driver.open(self._stack)
            self._driver.visit()
            self._is_open = True
        except (ZheroError, OSError) as error:
            LOG.warning(
                "! cannot recover orphaned journal; its jobs stay on disk path=%s: %s", self._held.folder, error
            )

    @property
    def is_settled(self) -> bool:
        """Whether the node knows which shards it is still the primary of, or is not open."""
        return not self._is_open or self._driver.is_settled

    def _hear(self, fact: EngineEvent) -> None:
        if isinstance(fact, DiskFailed | IdentityTaken) and self._is_open:
            self._driver.leave(0)

    async def hand_over(self, alive: Collection[NodeId]) -> bool:
        """Leave the cluster and unlock the slot. Return whether the journal is kept because it is still needed."""
        if self._is_open:
            await self._driver.leave(HAND_OVER_S)
            self._is_open = False
        await self._stack.aclose()
        is_needed = await in_thread("zhero-journals", partial(_is_needed, self._held, alive))
        self._held.close()
        return is_needed

    async def close(self) -> None:
        """Close the node and unlock the slot without a handoff."""
        self._is_open = False
        await self._stack.aclose()
        self._held.close()

    def let_go(self) -> None:
        """Close the descriptors that a forked child has inherited."""
        if self._is_open:
            self._driver.let_go()
        self._held.close()


def _is_needed(held: DataDir, alive: Collection[NodeId]) -> bool:
    """Return whether the journal still has something to recover. If it does not, remove it."""
    from .journal.leftovers import leftover, remove  # imported late: a node without a journal needs no SQLite

    left = leftover(held.folder)
    if left.is_needed(alive) or left.is_remembered:
        return True
    with contextlib.suppress(OSError):
        remove(held.folder)
    return False


def _quiet() -> logging.Logger:
    """Return a logger for recovery nodes, whose routine joining and leaving is not worth logging."""
    logger = logging.Logger("zhero", logging.ERROR)
    logger.parent = LOG
    return logger
