"""Copying large payloads to the nodes and journals that will store them, before the engine sees them.

A shard's log is replicated and journaled in order, so every job behind a large entry would wait for that entry's
transfer. The preloader therefore holds back a large enqueue call, or the report of a large result, while the payload is
copied in the background. The log entry then only refers to a payload that every replica already has.

A preload can fail or reach the wrong nodes, for example during a failover. The entry then takes longer to commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Protocol

from zhero._core.engine.engine import Engine
from zhero._model.schema.effects import Effect, Preload
from zhero._model.schema.limits import LARGE_BYTES
from zhero._model.schema.members import ShardName
from zhero._model.schema.requests import Call, Enqueue, Leave
from zhero._model.schema.values import RunReport
from zhero._system.concurrency.blocking import in_thread
from zhero._system.concurrency.loops import BackgroundTasks
from zhero._system.lazy_dataclass import dataclass

from ..network.large_messages import large_params, shard_name_of
from ..network.transport import Transport

WRITE_WAIT_S = 5.0
"""How long a preload waits for the journal's disk. After that, the engine's own rules for a slow disk apply."""
_REPLICA = "replica"


class Feed(Protocol):
    """The type of `Stepper.feed`."""

    def __call__[*Ts](self, handle: Callable[[*Ts, int], list[Effect]], /, *arguments: *Ts) -> None: ...


@dataclass(slots=True)
class _HeldCall:
    call: Call
    is_loading: bool


class Preloader:
    """The component that preloads the large payloads of one node.

    Args:
        write: Writes a payload to the journal's directory, and blocks. None if the node has no journal.
        submit: Passes a call and its reference number to the engine.
    """

    def __init__(
        self,
        engine: Engine,
        transport: Transport,
        write: Callable[[bytes], None] | None,
        submit: Callable[[int, Call], None],
        feed: Feed,
    ) -> None:
        self._engine = engine
        self._transport = transport
        self._write = write
        self._submit = submit
        self._feed = feed
        self._calls: dict[int, _HeldCall] = {}  # by reference number, in the order of submission
        self._reports: dict[int, RunReport] = {}  # by `id()`
        self._tasks = BackgroundTasks("zhero-preload")
        self._is_leaving = False
        transport.exchange.pass_on = self.store

    @property
    def is_busy(self) -> bool:
        return bool(self._tasks)

    async def close(self) -> None:
        """Drop everything that is held back, and wait until no thread writes to the journal's directory."""
        self._calls.clear()
        self._reports.clear()
        self._write = None
        await self._tasks.cancel_and_wait()

    # --- calls --------------------------------------------------------------------------------------------------------

    def hold(self, ref: int, call: Call) -> bool:
        """Return whether a call must wait for a preload. If so, the preloader submits the call later."""
        values = large_params(call) if type(call) is Enqueue and not self._is_leaving else ()
        if type(call) is Leave:
            self._release_all()
        if values or (self._calls and self._must_follow(call, [*self._calls.values()])):
            self._calls[ref] = _HeldCall(call, bool(values))
            if values and type(call) is Enqueue:
                self._tasks.start(self._preload_call(ref, call, [*values]))
            return True
        return False

    def abandon(self, ref: int) -> None:
        """Drop a call that is held back, because its caller no longer waits. An enqueue call is still submitted."""
        held = self._calls.get(ref)
        if held is not None and type(held.call) is not Enqueue:
            del self._calls[ref]

    def _must_follow(self, call: Call, earlier: list[_HeldCall]) -> bool:
        """Return whether the caller could notice if `call` overtook one of the `earlier` calls."""
        enqueues = [held.call for held in earlier if isinstance(held.call, Enqueue)]
        if isinstance(call, Enqueue):
            # The order of the jobs of a limit, of a deduplication key or of a custom id is visible.
            return self._is_coordinated(call) and any(
                self._is_coordinated(other) and (other.task == call.task or self._have_limits(call, other))
                for other in enqueues
            )
        job = getattr(call, "job", None)
        return any(job == queued for other in enqueues for queued, _ in other.jobs)

    def _is_coordinated(self, call: Enqueue) -> bool:
        return shard_name_of(call) == "delayed" or self._engine.status.is_coordinated(call.task)

    def _have_limits(self, *calls: Enqueue) -> bool:
        return all(self._engine.status.is_coordinated(call.task) for call in calls)

    async def _preload_call(self, ref: int, call: Enqueue, values: list[bytes]) -> None:
        try:
            for value in values:
                await self.store(value, shard_name_of(call), call.task)
        finally:
            if ref in self._calls:
                self._calls[ref].is_loading = False
                self._release_calls()

    def _release_calls(self) -> None:
        waiting: list[_HeldCall] = []
        for ref, held in [*self._calls.items()]:
            if held.is_loading or self._must_follow(held.call, waiting):
                waiting.append(held)
            elif self._calls.pop(ref, None) is not None:
                self._submit(ref, held.call)

    def _release_all(self) -> None:
        """Stop holding anything back, so that the engine knows all the work that a graceful shutdown must finish."""
        self._is_leaving = True
        for held in self._calls.values():
            held.is_loading = False
        self._release_calls()
        reports, self._reports = self._reports, {}
        if reports:
            self._report([*reports.values()])

    # --- results ------------------------------------------------------------------------------------------------------

    def filter_reports(self, reports: list[RunReport]) -> list[RunReport]:
        """Return the reports that the engine can have now. Those with large results follow after their preload."""
        for report in reports:
            if len(report.outcome.result) > LARGE_BYTES:
                return self._hold_large(reports)
        return reports

    def _hold_large(self, reports: list[RunReport]) -> list[RunReport]:
        large = [report for report in reports if len(report.outcome.result) > LARGE_BYTES]
        self._transport.exchange.expect_large()
        if self._is_leaving:
            return reports
        for report in large:
            self._reports[id(report)] = report
            self._tasks.start(self._preload_result(report))
        return [report for report in reports if len(report.outcome.result) <= LARGE_BYTES]

    async def _preload_result(self, report: RunReport) -> None:
        shard_id, value = self._engine.status.shard_of_run(report.job), report.outcome.result
        try:
            if shard_id is None:
                return
            if shard_id.primary == self._engine.status.me.incarnation:
                await self.store(value, shard_id.name, "")
            else:
                await self._transport.preload(shard_id.primary, value, shard_id.name)
        finally:
            if self._reports.pop(id(report), None) is not None:
                self._report([report])

    def _report(self, reports: list[RunReport]) -> None:
        self._feed(lambda now_ms: self._engine.executor.handle_finished(reports, now_ms, more=True))

    # --- copying ------------------------------------------------------------------------------------------------------

    def execute(self, effect: Preload) -> None:
        """Copy a payload to the member that the engine is about to send it to."""

        async def run() -> None:
            await self._transport.preload(effect.to, effect.value)
            self._feed(self._engine.network.handle_preloaded, effect.ticket)

        self._tasks.start(run())

    async def store(self, value: bytes, shard: str, task: str) -> None:
        """Copy a payload to the journal and the backups of a shard. `codec.packets.Packet` describes the arguments."""
        self._transport.exchange.expect_large()
        if not shard:
            return
        name: ShardName = "delayed" if shard == "delayed" or self._engine.status.is_coordinated(task) else "own"
        backups = [] if shard == _REPLICA else self._engine.status.backups_of(name)
        if backups is None:
            # Only the node that receives a new job forwards it, so that two nodes never wait for each other.
            if task and (owner := self._engine.status.owner) is not None:
                await self._transport.preload(owner, value, name)
            return
        written = (
            None if self._write is None else self._tasks.start(in_thread("zhero-journal", partial(self._write, value)))
        )
        await asyncio.gather(*[self._transport.preload(backup, value, _REPLICA) for backup in backups])
        if written is not None:
            await asyncio.wait([written], timeout=WRITE_WAIT_S)
