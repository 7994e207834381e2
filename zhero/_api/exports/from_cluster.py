"""Reading a consistent snapshot of a running cluster. `_core/calls/exports.py` describes the protocol."""

import asyncio
import time

from zhero._core.membership.overrides import Overrides
from zhero._model.schema.exports import BeginExport, CheckExport, ExportPage, ExportState, MemberSnapshot, ReadExport
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._model.schema.values import Pause
from zhero._system.errors import NotReached

from . import requests
from .contents import Contents, Progress, random_id
from .requests import Ask, request

UNANSWERED_MAX_COUNT = 3
"""How often a call is sent to a member that does not answer, before the export fails."""


class _JobsMoved(Exception):
    """The snapshots may lack a job, or a member has lost its snapshot. New snapshots are needed."""


async def contents_of_cluster(ask: Ask, progress: Progress, *, salvage: bool = False) -> Contents:
    """Return the jobs, failed jobs, schedules, pauses and overrides of a running cluster.

    Args:
        salvage: Whether to continue although some jobs are only on the durable disk of a dead node.

    Raises:
        NotReached: A member did not answer, jobs did not stop moving between the members, or jobs are missing.
    """
    contents = Contents(time.time_ns() // 1_000_000)
    pauses: dict[Pause, None] = {}
    overrides = Overrides()
    for page in sorted(await read_pages(ask, progress), key=lambda page: page.shard == "delayed"):
        assert page.chunk is not None
        contents.add(page.chunk)
        pauses.update(dict.fromkeys(page.pauses))
        overrides.merge(page.overrides, contents.created_at_ms)
        await asyncio.sleep(0)
    latest = {(pause.task, pause.where): pause for pause in sorted(pauses, key=lambda pause: pause.at_ms)}
    contents.pauses, contents.overrides = list(latest.values()), overrides.all_active()
    status = await request(ask, GetStatus(), ClusterStatus)
    losses = [loss for loss in status.losses if loss.jobs != 0]
    names = ", ".join(sorted({loss.name for loss in losses}))
    # A regular backup must not replace the last complete file while the volumes may be gone.
    if any(loss.awaits_journal for loss in losses) and not salvage:
        advice = "try again when these nodes are back, or export the remaining jobs with --salvage"
        raise NotReached(f"the jobs of {names} are missing from the cluster: {advice}")
    if losses:
        contents.warnings.append(f"the export lacks the jobs that were lost with {names}")
    return contents


async def read_pages(ask: Ask, progress: Progress, *, with_finished: bool = False) -> list[ExportPage]:
    """Return all pages of snapshots that together have every job of the cluster. See `contents_of_cluster`."""
    loop = asyncio.get_running_loop()
    until_s: float | None = None
    while True:
        try:
            return await _Attempt(ask, progress).read(with_finished=with_finished)
        except _JobsMoved as moved:
            until_s = until_s or loop.time() + requests.PATIENCE_S
            if loop.time() >= until_s:
                raise NotReached(f"jobs keep moving between the nodes ({moved}): try again later") from None
            await asyncio.sleep(requests.RETRY_PAUSE_S)


class _Attempt:
    """One set of snapshots."""

    def __init__(self, ask: Ask, progress: Progress) -> None:
        self._ask = ask
        self._progress = progress
        self._export: JobId = random_id()
        self._pages: list[ExportPage] = []
        self._job_count = self._total_count = 0

    async def read(self, *, with_finished: bool) -> list[ExportPage]:
        _require_complete((await self._request(BeginExport(self._export, with_finished), ExportState)).snapshots)
        snapshots = (await self._request(CheckExport(self._export), ExportState)).snapshots
        _require_complete(snapshots)
        self._total_count = sum(snapshot.job_count for snapshot in snapshots)
        # Read from all members at once, because a member drops a snapshot that is not being read.
        readers = [asyncio.ensure_future(self._read_member(snapshot)) for snapshot in snapshots]
        try:
            await asyncio.gather(*readers)
        finally:
            for reader in readers:
                reader.cancel()
            await asyncio.gather(*readers, return_exceptions=True)
        return self._pages

    async def _read_member(self, snapshot: MemberSnapshot) -> None:
        number, is_last = 0, False
        while not is_last:
            page = await self._request(ReadExport(self._export, snapshot.member, number), ExportPage)
            if page.chunk is None:
                raise _JobsMoved(f"{snapshot.name} has handed off a shard")
            self._pages.append(page)
            self._job_count += len(page.chunk.jobs) + len(page.chunk.dead)
            self._progress("reading", self._job_count, self._total_count)
            number, is_last = number + 1, page.is_last

    async def _request[R: (ExportState, ExportPage)](
        self, call: BeginExport | CheckExport | ReadExport, kind: type[R]
    ) -> R:
        """Send a call to the members. Raise `NotReached` unless each of them answers or has left."""
        silent: set[str] = set()
        for _ in range(UNANSWERED_MAX_COUNT):
            answer = await request(self._ask, call, kind)
            # A silent member must answer later. If it is declared dead instead, it may have had the only copy of a job.
            if isinstance(answer, ExportState):
                silent.difference_update(snapshot.name for snapshot in answer.snapshots)
            elif answer.chunk is not None:
                silent.clear()
            silent.update(answer.unreachable)
            if not silent:
                return answer
        advice = "try again when it replies, or when its process has ended and `zhero members` no longer lists it"
        raise NotReached(f"no reply from {', '.join(sorted(silent))}, so jobs could be missing: {advice}")


def _require_complete(snapshots: list[MemberSnapshot]) -> None:
    members = sorted(snapshot.member for snapshot in snapshots)
    for snapshot in snapshots:
        if not snapshot.is_usable:
            raise _JobsMoved(f"{snapshot.name} is receiving or handing off jobs")
        if snapshot.members != members:
            raise _JobsMoved(f"{snapshot.name} sees other members")
    if sum("delayed" in snapshot.shards for snapshot in snapshots) != 1:
        raise _JobsMoved("the owner of the delayed queue is changing")
