"""Move the history and the job counters of a stopping node to members that stay.

A running node also sends a copy of its counters to one member, for the case that it dies.

Data is removed from the source before it is sent, and put back if the successor refuses it. If no reply arrives, rows
are put back, because a store ignores a row that it already has. Counts are not: they must never be added twice.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from zhero._core.engine.engine import Engine
from zhero._model.schema.members import MemberInfo
from zhero._system.errors import ZheroError

from .archive import Archive, ArchiveUnavailable
from .records import Batch, Reply, Request, StoreInfo
from .tag_index import tags_of_row
from .transport import Ask, ask_member, ask_members

DURABLE_HANDOVER_MAX_S = 2.0
"""How long a node with a durable disk moves its history. The older rest stays on that disk until the node returns."""


@dataclass(eq=False, repr=False)
class Handover:
    """The handover of one node. `run` may be called repeatedly, and then moves what has been recorded since.

    Args:
        in_thread: Calls a function in the history's thread.
        flush: Writes the node's buffers to its stores.
        now_ms: Returns the time on the engine's clock.
    """

    _engine: Engine
    _ask: Ask
    _archives: Sequence[Archive]
    _in_thread: Callable[[Callable[[], Any]], Awaitable[Any]]
    _flush: Callable[[], Awaitable[Reply]]
    _now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._durable_until_s: float | None = None
        self._copied: object = None  # the keeper and the counters of the last copy

    async def copy_counters(self) -> None:
        """Send the counters to their keeper, unless it has them already."""
        counters = self._engine.history.counters
        shares, keeper = counters.shares(self._now_ms()), counters.keeper
        copy = keeper, shares[0].tasks, shares[1:]
        if keeper is not None and copy != self._copied and any(share.tasks for share in shares):
            self._copied = copy
            with contextlib.suppress(ZheroError):
                if await ask_member(self._ask, Request(shares=shares), keeper) is not None:
                    return
            self._copied = None

    async def run(self) -> None:
        """Hand over everything that a successor accepts. Failures leave the data where it is."""
        with contextlib.suppress(ZheroError, ArchiveUnavailable):
            successors = await self._find_successors()
            if not successors:
                return
            await self._flush()
            for member, _ in successors:
                if await self._move_counters(member):
                    break
            await self.copy_counters()  # The copies of dead processes move on, and this node's copy becomes empty.
            for archive in self._archives:
                await self._move_archive(archive, successors)

    async def _find_successors(self) -> list[tuple[MemberInfo, list[StoreInfo]]]:
        """Return the members that stay, with their stores. The newest come first: a deploy replaces the old ones."""
        if not self._engine.history.calls.has_successor:
            return []
        replies, _ = await ask_members(self._ask, Request())
        staying = [(member, reply.stores) for member, reply in replies if not reply.is_leaving]
        return sorted(staying, key=lambda item: (item[0].durable_disk, item[0].incarnation.boot), reverse=True)

    async def _move_counters(self, successor: MemberInfo) -> bool:
        counters = self._engine.history.counters.take()
        reply = await ask_member(self._ask, Request(counters=counters), successor) if counters else None
        if reply is not None and reply.error:
            self._engine.history.counters.add(counters)
            return False
        return True

    async def _move_archive(self, archive: Archive, successors: list[tuple[MemberInfo, list[StoreInfo]]]) -> None:
        on_disk = archive.file is not None
        is_durable = on_disk and self._engine.status.me.durable_disk
        targets = [(member, store) for member, stores in successors for store in stores if store.on_disk == on_disk]
        if any(store.id == archive.id for _, store in targets):
            return  # A member that stays uses the same file.
        until_s = math.inf
        if is_durable:
            targets = [(member, store) for member, store in targets if member.durable_disk]
            self._durable_until_s = until_s = self._durable_until_s or time.monotonic() + DURABLE_HANDOVER_MAX_S
        for member, store in targets:
            if await self._move_batches(archive, member, store, until_s):
                return

    async def _move_batches(self, archive: Archive, member: MemberInfo, target: StoreInfo, until_s: float) -> bool:
        """Move at least one batch, newest first. Return False if the member has not accepted one."""
        while batch := await self._take(archive):
            if not target.knows_tags and any(map(tags_of_row, batch.rows)):  # No search or erasure would find them.
                await self._in_thread(partial(_put_back, archive, batch))
                return False
            unsent = Batch(batch.rows, [], batch.starts)
            try:
                reply = await ask_member(self._ask, Request(target.id, batch=batch), member)
                if reply is not None:
                    unsent = batch if reply.error else Batch()
            finally:  # also if the deadline of the shutdown cancels the handover
                if unsent:
                    await self._in_thread(partial(_put_back, archive, unsent))
            if reply is None or reply.error:
                return False
            if time.monotonic() >= until_s:
                break
        return True

    async def _take(self, archive: Archive) -> Batch:
        taking = asyncio.ensure_future(self._in_thread(partial(archive.use, lambda store: store.take())))
        try:
            return cast("Batch", await asyncio.shield(taking))
        except asyncio.CancelledError:  # The thread removes the batch even so.
            await self._in_thread(partial(_put_back, archive, await taking))
            raise


def _put_back(archive: Archive, batch: Batch) -> None:
    archive.use(lambda store: store.add(batch))
