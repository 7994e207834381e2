"""A run's copy of its job's mailbox, and the waits of its branches for letters.

While a branch waits, one call waits at the job's primary, which answers it with the next letter. A run that is
suspended reports which letters it has seen, so the primary wakes the job at once if it has got another one meanwhile.
"""

import asyncio
import concurrent.futures
import math
import threading
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial

from zhero._model.codec.mail import Reading
from zhero._model.codec.step_record import CallId, CallKind, RecordEntry, read_failure
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter
from zhero._model.schema.requests import Accepted, Answer, MailPage, ReadMail, SendMail
from zhero._system.concurrency.bell import Bell
from zhero._system.concurrency.blocking import result_of
from zhero._system.errors import NoMajority, NotAccepted, NotReached, QueueFull, ZheroError

from .state import RESUME_MS, RunState
from .waits import AwaitedMail, BranchWait, Waits

CLOCK_SKEW_MS = 5_000
"""How long after a deadline a letter still counts as timely, because the two times come from different nodes."""
TRANSIENT_ERRORS = (NotReached, NotAccepted, NoMajority, QueueFull)
"""The errors after which a waiting job tries again, without raising them in its code."""
_LETTERS_PER_CALL_COUNT = 1_000


def is_after(letter: Letter, deadline_ms: int | None) -> bool:
    """Return whether a letter has missed a deadline. A job can resume long after both, for example after a pause."""
    return letter.at_us / 1000 > (deadline_ms or math.inf) + CLOCK_SKEW_MS


class RunMail:
    """The letters that a run has fetched. Any thread may use it.

    Attributes:
        lock: Guards `letters`.
        letters: The letters at each address, oldest first. A reader may remove those that it has finished with.
    """

    def __init__(self, state: RunState, waits: Waits, entries: Sequence[RecordEntry]) -> None:
        self._state, self._waits, self._entries = state, waits, entries
        self.lock = threading.RLock()
        self.letters = defaultdict[int, OrderedDict[JobId, Letter]](OrderedDict)
        self._marks: dict[JobId, int] = {}
        self._digests = Counter[int]()  # by address
        self._ring_counts = Counter[int]()
        self._bells = defaultdict[int, set[Bell]](set)
        self._cursor = 0, 0
        self._is_current = False  # whether the last page has reached the end of the mailbox
        self._paused_until_ms = 0
        self._next_page: concurrent.futures.Future[bool] | None = None
        self._watch: concurrent.futures.Future[Answer] | None = None
        self._unsent: tuple[list[Letter], concurrent.futures.Future[Answer | None]] | None = None

    @cached_property
    def reading(self) -> Reading:
        """What earlier runs have read."""
        return Reading(self._entries, self._state.running.run.header.carried)

    @cached_property
    def repairable(self) -> set[CallId]:
        """The calls of `invoke` that have made no progress since the error of a child has failed a run."""
        begun, repairable = set[CallId](), set[CallId]()
        for entry in self._entries:
            if entry.call.kind is CallKind.CHILD:
                begun.add(entry.call)
                repairable.discard(entry.call)
            elif (failure := read_failure(entry)) is not None and failure[0].kind is CallKind.CHILD:
                repairable = begun.copy()
        return repairable

    # --- finding letters ----------------------------------------------------------------------------------------------

    async def find(
        self,
        address: int,
        look: Callable[[], Letter | None],
        wait: BranchWait,
        before_waiting: Callable[[], Awaitable[None]] | None = None,
    ) -> Letter | None:
        """Return the letter that `look` chooses, as soon as there is one. Return None if `wait` has ended before."""
        while True:
            # The time is read first, so that a letter wins if it was stored before the deadline.
            if is_late := wait.until_ms is not None and self._state.now_ms() >= wait.until_ms:
                await self.fetch(wait, is_fresh=True)
            with self.lock:
                seen, ring_count, is_current = self._digests[address], self._ring_counts[address], self._is_current
                letter = look()
            if letter is not None and self._paused_until_ms <= self._state.now_ms():
                return None if is_late and is_after(letter, wait.until_ms) else letter
            if letter is None and not is_current:
                await self.fetch(wait)
                continue
            if letter is None and is_late:
                return None
            if before_waiting is not None:
                await before_waiting()
            if letter is not None:  # A run that gets letters steadily would otherwise never notice a pause.
                await self._waits.wait(wait._replace(until_ms=self._paused_until_ms))
            else:
                await self._wait(wait._replace(mail=AwaitedMail(address, seen, self.bell(address, ring_count))))

    async def _wait(self, wait: BranchWait) -> None:
        assert wait.mail is not None
        try:
            self._keep_watch()
            await self._waits.wait(wait)
        finally:
            with self.lock:
                self._bells[wait.mail.address].discard(wait.mail.bell)
                if not self._bells[wait.mail.address]:
                    del self._bells[wait.mail.address]

    def bell(self, address: int, ring_count: int | None = None) -> Bell:
        """Return a bell that rings at the next change of an address, or at once if it has changed since a count."""
        bell = Bell()
        with self.lock:
            self._bells[address].add(bell)
            if ring_count is not None and (ring_count != self._ring_counts[address] or not self._is_current):
                bell.ring()
        return bell

    def ring(self, address: int) -> None:
        """Make the branches that wait at an address look again."""
        with self.lock:
            self._ring_counts[address] += 1
            for bell in self._bells.pop(address, ()):
                bell.ring()

    # --- calls --------------------------------------------------------------------------------------------------------

    async def persist[T](self, wait: BranchWait, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an operation until the cluster can carry it out. The job may be suspended in between."""
        while True:
            try:
                with self._state.busy():
                    return await operation()
            except TRANSIENT_ERRORS:
                await self._waits.wait(wait._replace(until_ms=self._state.now_ms() + 2 * RESUME_MS))

    async def add(self, letter: Letter) -> None:
        """Add a letter to the job's own mailbox. The branches that do so in one iteration of the loop share a call."""
        with self.lock:
            if is_first := self._unsent is None or len(self._unsent[0]) >= _LETTERS_PER_CALL_COUNT:
                self._unsent = [], concurrent.futures.Future[Answer | None]()
                self._unsent[1].set_running_or_notify_cancel()
            assert self._unsent is not None
            letters, done = unsent = self._unsent
            letters.append(letter)
        if is_first:
            answer = None
            try:
                await asyncio.sleep(0)
                with self.lock:
                    self._unsent = None if self._unsent is unsent else self._unsent
                answer = await self._state.channel.ask(SendMail(self._state.running.run.job, letters))
            finally:
                with self.lock:
                    self._unsent = None if self._unsent is unsent else self._unsent
                done.set_result(answer)
        if not isinstance(done.result() if is_first else await result_of(done), Accepted):
            raise NotReached("the link to a child was not stored")

    async def fetch(self, wait: BranchWait, *, is_fresh: bool = False) -> None:
        """Fetch the next page. Unless it must be fresh, the branches that need one share a call."""

        async def fetch_once() -> None:
            with self.lock:
                page = self._next_page
                if is_new := is_fresh or page is None or page.done():
                    page = self._next_page = concurrent.futures.Future[bool]()
                    page.set_running_or_notify_cancel()
            assert page is not None
            if is_new:
                self._ask(page, waits=False)
            if not await result_of(page):
                raise NotReached(
                    "the mailbox was not read"
                )  # Even if the job is unknown, its primary decides about this run.

        await self.persist(wait, fetch_once)

    async def fetch_all(self, wait: BranchWait, *, is_fresh: bool = False) -> None:
        if is_fresh:
            await self.fetch(wait, is_fresh=True)
        while not self._is_current:
            await self.fetch(wait)

    def _keep_watch(self) -> None:
        with self.lock:
            if self._watch is None and self._is_current and self._state.is_open() and self._bells:
                self._ask(None, waits=True)

    def _ask(self, done: concurrent.futures.Future[bool] | None, *, waits: bool) -> None:
        cursor = self._cursor
        try:
            answer = self._state.channel.ask_soon(ReadMail(self._state.running.run.job, *cursor, waits))
        except ZheroError as error:
            answer = concurrent.futures.Future[Answer]()
            answer.set_exception(error)
        self._watch = answer if waits else self._watch
        answer.add_done_callback(partial(self._receive, cursor, done))

    def _receive(
        self,
        cursor: tuple[int, int],
        done: concurrent.futures.Future[bool] | None,
        future: concurrent.futures.Future[Answer],
    ) -> None:
        answer = None if future.cancelled() or future.exception() else future.result()
        with self.lock:
            self._watch = self._watch if done else None
            if not isinstance(answer, MailPage):
                self._is_current = False
            elif self._add(answer.letters) or cursor == self._cursor:
                self._cursor, self._is_current = (answer.count, answer.digest), not answer.has_more
                self._paused_until_ms = answer.is_paused * (self._state.now_ms() + 2 * RESUME_MS)
            for address in () if self._is_current else [*self._bells]:
                self.ring(address)
            self._keep_watch()
        if done is not None:
            done.set_result(isinstance(answer, MailPage))

    def _add(self, letters: list[Letter]) -> bool:
        """Add the letters that are new to this run, and return whether there were any."""
        new = [letter for letter in letters if self._marks.get(letter.id) != letter.mark]
        for letter in new:
            address = letter.address
            self._digests[address] ^= self._marks.get(letter.id, 0) ^ letter.mark
            self._marks[letter.id], self.letters[address][letter.id] = letter.mark, letter
            self.ring(address)
        return bool(new)

    def close(self) -> None:
        if (watch := self._watch) is not None:
            watch.cancel()
