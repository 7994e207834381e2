"""Takes up the journals of its project that nobody holds, for as long as a node works.

A node holds one folder of its project's (`journal/data_dir.py`). Others are left behind: by nodes that were killed and
not started again, and at a reload, where the old workers still hold theirs when the new ones start.

What is in such a folder comes back as after any restart. For a moment a second node lives in this process, a *guest*,
with that journal and the identity in it, and without workers. It finds out what is still its own, as whoever was away
does, and leaves, which hands over all that it has. So nothing here decides about a job, and whoever is killed in the
middle leaves a folder like any other. A journal in which nothing is left is removed.

Nodes that were here together have copies of one another's jobs, and wait for one another when they come back. So guests
come together, too. And as long as this node waits for others it takes up what it finds, empty or not: one of these may
be who it waits for.

A guest listens at a free port, which all members have to reach, and it would count where a majority does. So there is
none where only the port of this node may be reached, or where it works only with a majority (`may_have_guests`).

State: the guests; folder -> when it is looked at again. Bounds: `GUESTS_MAX_COUNT`; the folders that there are.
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
from ..cluster.directory import address_of, endpoint_of
from ..core.limits import NAME_MAX_LENGTH
from ..core.schema.facts import DiskFailed, Fact, IdentityTaken
from ..core.schema.requests import MemberStatus
from ..core.schema.values import NodeId, Standing
from ..errors import DataDirInvalid, DataDirLocked, NotRunning, ZheroError
from ..logger import LOG
from .blocking import in_thread
from .driver import Driver, Setup, journal_in
from .journal.data_dir import DataDir, last_holders, unheld
from .lookups import RECOVERY_WAIT_S, REPEAT_S
from .network.network import Site

FIRST_S = 1.0
"""After a start: others that start at the same time take up the folders that they had."""
WAITING_S = 0.5
"""Between two looks as long as this node waits for others that were here before."""
LOOK_S = 5.0
SOON_S = 0.5
"""After a member has gone: its process lets go of its folder in the end."""
AGAIN_S = 60.0
"""A folder that was taken up, or can't be, is looked at again after so long."""
LOOK_AT_GUESTS_S = 0.05
SETTLE_S = 10.0
"""How long a guest gets, besides `solo_after`, to find out what is still its own."""
HAND_OVER_S = 5.0
"""How long a guest gets to leave; what it has then stays in its journal, and is taken up later."""
HURRY_S = 2.0
"""How long guests get to settle once this node leaves itself."""
GUESTS_MAX_COUNT = 8
"""At a time. Each has four threads, and a connection to each member."""
_GUEST_NAME = re.compile(r"-journal-\d+$")


def may_have_guests(site: Site, endpoint: str, *, majority: bool) -> bool:
    """Whether a second node in this process could be a member like any other. `endpoint`: where this one listens."""
    host, port = address_of(site.bind) or ("", 0)
    _, advertised = address_of(site.advertise or "") or ("", 0)
    _, own = address_of(endpoint) or ("", 0)
    is_free = is_loopback(host) or port != own  # another node of this host has that port, and others do without
    return is_free and not advertised and not majority


class Adoption:
    """Looks now and then for folders that nobody holds.

    Args:
        setup: of the node that takes them up.
        roots: where they may be.
        durability: as the node's own journal has it.
        members: returns the member list of this node.
        waits: whether this one still waits for others.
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
        self._until = math.inf  # when guests have to go, settled or not
        self._task: asyncio.Task[None] | None = None
        self._recovering_until = -math.inf
        self._watcher: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Look from now on."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="zhero-adoption")
        self._expect_recovery()

    def look_soon(self) -> None:
        """Somebody has gone."""
        self._wanted.set()
        self._expect_recovery()

    def is_recovering(self) -> bool:
        """Return whether a slot may have jobs or results that no member knows yet."""
        return time.monotonic() < self._recovering_until and not self._ends.is_set()

    def end(self) -> None:
        """Take up no more. Guests that are here may hand over what they have: who is cut off runs jobs again."""
        if not self._ends.is_set():
            self._until = min(self._until, time.monotonic() + HURRY_S)
            self._ends.set()
            self._wanted.set()

    async def close(self) -> None:
        """Close what is open."""
        self.end()
        task = self._task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([task, self._watcher or task])
        for guest in self._guests:  # else that loop was closed
            await guest.close()

    def let_go(self) -> None:
        """In a child that was forked: close what it has inherited."""
        for guest in self._guests:
            guest.let_go()

    async def _run(self) -> None:
        await self._wait(FIRST_S)
        with contextlib.suppress(NotRunning):  # the node has ended by itself
            while not self._ends.is_set():
                waits = self._waits()
                found = await in_thread("zhero-journals", partial(self._find, self._nodes(), waits=waits))
                self._guests = [self._guest(held) for held in found]
                if self._guests:
                    await self._have_guests()
                else:
                    await self._wait(WAITING_S if waits else LOOK_S)

    def _nodes(self) -> Collection[NodeId]:
        """Those that are alive."""
        return {it.member.life.node for it in self._alive()}

    def _alive(self) -> list[MemberStatus]:
        return [it for it in self._members() if it.standing in (Standing.ALIVE, Standing.SUSPECT)]

    async def _wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wanted.wait()
            if not self._ends.is_set():
                self._wanted.clear()
                await asyncio.sleep(SOON_S)

    # --- progress of the recovery ---------------------------------------------------------------------------------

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
        """Return whether each journal belongs to a regular member, apart from those that this node has given up on.

        A lock is no proof: its holder may be a node that has not joined yet, or a guest that is still handing over.
        """
        now, visited = time.monotonic(), {guest.folder for guest in self._guests}
        pids = [pid for folder, pid in holders.items() if folder in visited or self._later.get(folder, now) <= now]
        members = [it.member.pid for it in self._alive() if not _GUEST_NAME.search(it.member.name)]
        return Counter(pids) <= Counter(members)

    # --- looking --------------------------------------------------------------------------------------------------

    def _find(self, alive: Collection[NodeId], *, waits: bool) -> list[DataDir]:
        """Folders that have something for a node, locked; in a thread."""
        found: list[DataDir] = []
        now = time.monotonic()
        for folder in [folder for root in self._roots() for folder in unheld(root)]:
            if self._later.get(folder, now) > now or len(found) == GUESTS_MAX_COUNT:
                continue
            try:
                held = DataDir(folder)
            except DataDirLocked:  # a node that starts has taken it
                continue
            except DataDirInvalid:  # it is another machine's, or another user's
                self._later[folder] = now + AGAIN_S
                continue
            if waits or _is_needed(held, alive):
                found.append(held)
            else:
                held.close()
        return found

    # --- guests ---------------------------------------------------------------------------------------------------

    async def _have_guests(self) -> None:
        """Open them, let them find out what is still theirs, and have them hand it over."""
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
        host, _ = address_of(site.bind) or ("", 0)
        name = f"{site.name[: NAME_MAX_LENGTH - 12]}-journal-{held.folder.name}"
        setup = replace(
            self._setup,
            site=replace(site, name=name, bind=endpoint_of(host, 0)),
            workers=0,
            limits=replace(self._setup.limits, journal_wait_ms=0),  # what it has not written it has not handed over
            is_journal_optional=False,
            on_failure=lambda: None,
            heard=lambda: False,
            journal=partial(journal_in, held.folder, site.cluster, self._durability),
        )
        return _Guest(held, setup)


class _Guest:
    """A node with a journal that was left behind."""

    def __init__(self, held: DataDir, setup: Setup) -> None:
        self.folder = held.folder
        self._held = held
        self._stack = AsyncExitStack()
        self._driver = Driver(replace(setup, on_fact=self._hear), {}, _quiet())
        self._is_open = False

    async def open(self) -> None:
        """Be a member. Where that can't be, the journal stays as it is."""
        LOG.info("· nobody holds %s: its jobs are taken up", self._held.folder)
        try:
            await self._driver.open(self._stack)
            self._driver.visit()
            self._is_open = True
        except (ZheroError, OSError) as error:
            LOG.warning("! the jobs in %s wait: %s", self._held.folder, error)

    @property
    def is_settled(self) -> bool:
        """Whether it knows what is still its own."""
        return not self._is_open or self._driver.is_settled

    def _hear(self, fact: Fact) -> None:
        if isinstance(fact, DiskFailed | IdentityTaken) and self._is_open:
            self._driver.leave(0)

    async def hand_over(self, alive: Collection[NodeId]) -> bool:
        """Leave and release the folder. Return whether the journal remains, because it has what these nodes lack."""
        if self._is_open:
            await self._driver.leave(HAND_OVER_S)
            self._is_open = False
        await self._stack.aclose()
        is_needed = await in_thread("zhero-journals", partial(_is_needed, self._held, alive))
        self._held.close()
        return is_needed

    async def close(self) -> None:
        """Close it as it is."""
        self._is_open = False
        await self._stack.aclose()
        self._held.close()

    def let_go(self) -> None:
        """In a child that was forked: close what it has inherited."""
        if self._is_open:
            self._driver.let_go()
        self._held.close()


def _is_needed(held: DataDir, alive: Collection[NodeId]) -> bool:
    """Whether a guest has something to do there; a journal in which nothing is left is removed."""
    from .journal.leftovers import leftover, remove  # here, as a node without a journal needs no database

    left = leftover(held.folder)
    if left.is_needed(alive) or left.is_remembered:
        return True
    with contextlib.suppress(OSError):
        remove(held.folder)
    return False


def _quiet() -> logging.Logger:
    """For guests: that they come and go is no news."""
    logger = logging.Logger("zhero", logging.ERROR)
    logger.parent = LOG
    return logger
