"""A run that uses its job's mailbox. Its code is a coroutine that makes the calls which `zhero/_api/steps/` makes."""

from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple, NoReturn

from zhero._model.codec.step_record import CallId, RecordEntry, pack_append, pack_entry, read_entries
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.mail import Letter, digest_of, pack_awaited
from zhero._model.schema.requests import ActionResult, Answer, Call, MailPage, ReadMail, SaveCheckpoint
from zhero._model.schema.values import JOB_SLEEPING, JOB_WAITING, STEP_RECORD_PREFIX, Run, RunReport

from ..environment.routes import CallLater
from ..processes.steps import Ask
from ..tasks import SimTask, snooze_report

_RESUME_MS = 1_000
_WORK_US = (0, 1_000, 1_000, 100_000)
"""The longest times that a run works before a call."""
_LINGER_US = (0, 50_000, 1_000_000)
"""The longest times for which a run waits for a letter before it is suspended."""


class _Request(NamedTuple):
    """A call that a run awaits. After `timeout_us`, the run abandons the call and gets None."""

    call: Call
    timeout_us: int | None = None

    def __await__(self) -> Generator[_Request, Answer | None, Answer | None]:
        return (yield self)


class _RunEnded(Exception):
    def __init__(self, report: RunReport) -> None:
        self.report = report


class MailRun:
    """What the code of one run can do.

    Attributes:
        entries: The job's step record.
        letters: The letters that the run has fetched, by id.
    """

    def __init__(self, run: Run, sim_task: SimTask, rng: Random, coverage: Counter[str]) -> None:
        self.run, self.rng, self.coverage = run, rng, coverage
        self.generation = continuation_of(run.header.carried).generation
        self.entries = [*read_entries(run.checkpoint)]
        self.letters: dict[JobId, Letter] = {}
        self._sim_task = sim_task
        self._cursor = 0, 0

    def saved(self, call: CallId) -> list[RecordEntry]:
        return [entry for entry in self.entries if entry.call == call]

    async def ask(self, call: Call) -> Answer | None:
        return await _Request(call)

    async def require[T](self, call: Call, kind: type[T]) -> T:
        """Make a call. If the cluster cannot carry it out now, leave it to a later run."""
        answer = await self.ask(call)
        return answer if isinstance(answer, kind) else self.try_later()

    async def save(self, *entries: RecordEntry) -> None:
        state, offset = pack_append(self.run.checkpoint or STEP_RECORD_PREFIX, map(pack_entry, entries))
        if await self.ask(SaveCheckpoint(self.run.job, state, offset, self.run.attempt)) != ActionResult(True):
            self.try_later()
        # The engine shares this object, and reports the record to the next primary.
        self.run.checkpoint = self.run.checkpoint[:offset] + state
        self.entries += entries

    async def fetch(self) -> None:
        """Fetch all letters that the run lacks."""
        while self._add(await self.require(ReadMail(self.run.job, *self._cursor), MailPage)):
            pass

    async def wait(self, addresses: Iterable[int], timeout_ms: int = 0) -> None:
        """Wait briefly for any new letter. Without one, suspend the run until one arrives at these addresses."""
        if linger_us := self.rng.randint(0, self.rng.choice(_LINGER_US)):
            page = await _Request(ReadMail(self.run.job, *self._cursor, waits=True), linger_us)
            if isinstance(page, MailPage):
                self.coverage["letter passed to a waiting run"] += bool(page.letters)
                if self._add(page):
                    await self.fetch()
                return
        report = snooze_report(self.run, JOB_WAITING, timeout_ms or DURATION_MAX_MS)
        seen = {key: digest_of(it for it in self.letters.values() if it.address == key) for key in addresses}
        self.coverage["run suspended until a letter"] += 1
        raise _RunEnded(replace(report, outcome=replace(report.outcome, result=pack_awaited(seen))))

    def try_later(self) -> NoReturn:
        raise _RunEnded(snooze_report(self.run, JOB_SLEEPING, _RESUME_MS))

    def fail(self) -> NoReturn:
        raise _RunEnded(self._sim_task.report("raise", self.run, self.rng))

    def _add(self, page: MailPage) -> bool:
        """Take the letters of a page, and return whether more follow."""
        self.letters |= {letter.id: letter for letter in page.letters}
        self._cursor = page.count, page.digest
        return page.has_more


class RunDriver:
    """Passes the calls of a run's code to the node, and the answers back.

    Args:
        is_running: Returns False once the run has been stopped.
        finish: Ends the run with a report, or with a random one of its task if the code has returned.
    """

    def __init__(
        self,
        code: Coroutine[_Request, Answer | None, None],
        rng: Random,
        call_later: CallLater,
        ask: Ask,
        is_running: Callable[[], bool],
        finish: Callable[[RunReport | None], None],
    ) -> None:
        self._code, self._rng, self._call_later, self._ask = code, rng, call_later, ask
        self._is_running, self._finish = is_running, finish
        self._awaited: _Request | None = None

    def advance(self, answer: Answer | None = None) -> None:
        """Run the code up to its next call or its end."""
        try:
            request = self._code.send(answer)
        except StopIteration:
            self._finish(None)
        except _RunEnded as end:
            self._finish(end.report)
        else:
            self._call_later(self._rng.randint(0, self._rng.choice(_WORK_US)), partial(self._send, request))

    def _send(self, request: _Request) -> None:
        if not self._is_running():
            return
        self._awaited = request
        abandon = self._ask(request.call, partial(self._resume, request))

        def time_out() -> None:
            if self._awaited is request:
                abandon()
                self._resume(request, None)

        if request.timeout_us is not None:
            self._call_later(request.timeout_us, time_out)

    def _resume(self, request: _Request, answer: Answer | None) -> None:
        if self._awaited is request:
            self._awaited = None
            if self._is_running():
                self.advance(answer)
