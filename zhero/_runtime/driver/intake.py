"""Accept jobs in the caller's thread, and tell the event loop about them (see `_core/calls/intake.py`).

A lone job wakes the loop at once. Under steady load, the loop instead takes the jobs at intervals, and callers
wake nobody.

An event loop must not wait for a sync, so it leaves the second half of such a write to a thread, and is called back.
Only the node's own loop can wait for a witness.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from enum import Enum
from queue import SimpleQueue
from typing import TYPE_CHECKING

from zhero._core.calls.intake import Admitted, Intake
from zhero._core.engine.engine import Engine
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import Enqueue
from zhero._system.concurrency.loops import call_on_loop

from ..clock import Clock
from ..intake_queue import SILENCE_MS, IntakeQueue, Queued, UnconfirmedRecords
from ..network.transport import Transport

if TYPE_CHECKING:
    from ..storage.journal.intake_writer import Reservation
    from ..storage.journal.journal import Journal


class Storage(Enum):
    """The result of an attempt to accept a call locally. After `NONE` or `UNKNOWN`, it must go to the engine."""

    NONE = "none"
    COMPLETE = "complete"
    PENDING = "pending"
    UNKNOWN = "unknown"
    """The write or the witness has failed, but the engine has the jobs, so they may run even if the node stops now."""


class LocalAcceptance:
    """The connection between the callers, the intake's files and the engine. Create it on the node's event loop.

    Args:
        read: Calls `DiskPort.handle_intake`, and performs the effects.
    """

    def __init__(
        self, engine: Engine, journal: Journal, transport: Transport, clock: Clock, read: Callable[[], None]
    ) -> None:
        self._intake, self._pacing = engine.intake, engine.status.pacing
        self._writer, self._speed = journal.intake, journal.intake_speed
        self._connection, self._awaited = transport.witness_connection, WitnessCalls(engine.intake, transport, clock)
        self._now_ms = clock.now_ms
        self._read = read
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._is_read_due = False
        self._writer.connect(self._intake, IntakeQueue(self._intake))
        self._intake.is_enabled = not journal.syncs_writes  # A sync for each call would be slower than one per batch.
        self._unsynced: SimpleQueue[tuple[Reservation, Callable[[Storage], None]] | None] = SimpleQueue()
        self._closing_lock = threading.RLock()
        if self._writer.syncs:
            threading.Thread(target=self._sync_for_loops, name="zhero-intake", daemon=True).start()

    def accept(self, call: Enqueue, on_synced: Callable[[Storage], None] | None = None) -> Storage:
        """Try to store the jobs of a call. Any thread may call this method.

        Args:
            on_synced: Must be given if the calling thread runs an event loop. If the result is `PENDING`, another
                thread later calls it with the final result.
        """
        admitted = self._intake.admit(call, self._now_ms())
        if admitted is None or (admitted.grant.witness is not None and on_synced is not None):
            return Storage.NONE
        try:
            storage, queued = self._append(admitted, on_synced)
        finally:  # The jobs of a failed or interrupted write are waiting too.
            if not self._is_read_due and self._intake.waiting:
                self._is_read_due = True
                call_on_loop(self._loop, self._on_wake)
        if storage is not Storage.COMPLETE or queued is None:
            return storage
        if (records := queued.unconfirmed) is not None and not self._connection.confirm(queued, records):
            self._intake.avoid_witness(self._now_ms())
            return Storage.UNKNOWN
        queued.record_acceptance(self._now_ms())
        return storage

    def accept_on_loop(self, call: Enqueue, on_result: Callable[[Storage], None]) -> None:
        """Like `accept`, but let the engine issue or renew its grant first. Call `on_result` on the node's loop."""
        now_ms = self._now_ms()
        storage = self._append_on_loop(call, on_result, now_ms)
        if storage is Storage.NONE and not self._prefers_engine(now_ms) and self._intake.needs_review(call, now_ms):
            self._read()
            storage = self._append_on_loop(call, on_result, self._now_ms())
        if not self._is_read_due and self._intake.waiting:
            self._poll()  # The job leaves now, because its caller may block the loop next.
        if storage is not Storage.PENDING:
            on_result(storage)

    def _prefers_engine(self, now_ms: int) -> bool:
        """Return whether the grant names a witness that would not answer a call on the loop sooner than a commit."""
        if (grant := self._intake.grant) is None or grant.witness is None:
            return False
        # The entry of a lone job leaves at once, so its record would only be a second message.
        return not self._pacing.is_steady(now_ms) or (self._writer.syncs and not grant.is_on_other_host)

    def _append_on_loop(self, call: Enqueue, on_result: Callable[[Storage], None], now_ms: int) -> Storage:
        if self._prefers_engine(now_ms) or (admitted := self._intake.admit(call, now_ms)) is None:
            return Storage.NONE
        storage, queued = self._append(admitted, lambda result: call_on_loop(self._loop, on_result, result))
        if storage is not Storage.COMPLETE or queued is None or queued.unconfirmed is None:
            return storage
        self._awaited.confirm(queued, lambda: on_result(Storage.COMPLETE if queued.is_confirmed else Storage.UNKNOWN))
        return Storage.PENDING

    def _append(self, admitted: Admitted, on_synced: Callable[[Storage], None] | None) -> tuple[Storage, Queued | None]:
        if not (on_synced is None or self._speed.is_fast):
            return Storage.NONE, None
        started_at_s = 0.0 if on_synced is None else self._speed.now_s()
        if (reservation := self._writer.reserve(admitted)) is None:
            storage = Storage.NONE
        elif on_synced is not None and reservation.file.syncs and self._leave_to_thread(reservation, on_synced):
            storage = Storage.PENDING
        else:
            storage = self._complete(reservation)
        if on_synced is not None:
            self._speed.record(started_at_s)
        return storage, None if reservation is None else reservation.queued

    def _leave_to_thread(self, reservation: Reservation, on_synced: Callable[[Storage], None]) -> bool:
        with self._closing_lock:
            if is_open := self._intake.is_enabled:
                self._unsynced.put((reservation, on_synced))
        return is_open

    def _complete(self, reservation: Reservation) -> Storage:
        return Storage.COMPLETE if self._writer.complete(reservation) else Storage.UNKNOWN

    def _sync_for_loops(self) -> None:
        for reservation, on_synced in iter(self._unsynced.get, None):
            storage = self._complete(reservation)
            reservation.queued.record_acceptance(self._now_ms())
            on_synced(storage)
            del reservation, on_synced  # The arguments may be large.

    def _on_wake(self) -> None:
        if self._timer is None:  # Otherwise steady load has begun since the caller looked.
            self._poll()

    def _poll(self) -> None:
        self._timer, self._is_read_due = None, False  # first, so that a caller whose job is missed wakes the loop again
        if not self._intake.waiting:
            return
        self._read()
        if self._timer is None and self._pacing.is_steady(self._now_ms()):
            self._is_read_due = True
            self._timer = self._loop.call_later(self._pacing.intake_ms / 1000, self._poll)

    def close(self) -> None:
        """Accept no more jobs. The next node recovers those that are still waiting."""
        with self._closing_lock:
            self._intake.is_enabled = False
            self._unsynced.put(None)
        self._intake.withdraw()
        self._awaited.close()
        if self._timer is not None:
            self._timer.cancel()


# --- witness calls ----------------------------------------------------------------------------------------------------
# The calls on the node's event loop that wait for the witness (see `_core/calls/witness.py`).
#
# One request is under way at a time. The next one has the records of all calls that have arrived meanwhile.


class WitnessCalls:
    """Sends the records of the loop's calls over the node's own connection. Use it only on the event loop."""

    def __init__(self, intake: Intake, transport: Transport, clock: Clock) -> None:
        self._intake = intake
        self._transport = transport
        self._now_ms = clock.now_ms
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[Queued, Callable[[], None]]] = deque()
        self._request: tuple[UnconfirmedRecords, int] | None = None  # with the position that the reply must confirm
        self._timer: asyncio.TimerHandle | None = None
        transport.on_ack = self._handle_ack

    def confirm(self, queued: Queued, on_end: Callable[[], None]) -> None:
        """Send the queued records of a call to its witness. Call `on_end` after the reply, or after a silence."""
        self._waiting.append((queued, on_end))
        self._send_next()
        if self._timer is None:
            self._timer = self._loop.call_later(SILENCE_MS / 1000, self._check_silence)

    def _send_next(self) -> None:
        if self._request is None and self._waiting:
            records = self._waiting[0][0].unconfirmed
            assert records is not None
            frame, position = records.request()
            self._request = records, position
            self._transport.send(records.witness.incarnation, frame)

    def _handle_ack(self, frame: Frame) -> None:
        if self._request is None:
            return
        (records, position), self._request = self._request, None
        records.handle_reply(frame)
        if records.confirmed_position < position:
            self._give_up()
            return
        while self._waiting and self._waiting[0][0].is_confirmed:
            queued, on_end = self._waiting.popleft()
            queued.record_acceptance(self._now_ms())
            on_end()
        self._send_next()

    def _check_silence(self) -> None:
        # One timer serves many calls, which is cheaper than a timer for each.
        self._timer = None
        if self._waiting and (left_ms := self._waiting[0][0].call.puts[0].at_ms + SILENCE_MS - self._now_ms()) > 0:
            self._timer = self._loop.call_later(left_ms / 1000, self._check_silence)
        elif self._waiting:
            self._give_up()

    def _give_up(self) -> None:
        self._intake.avoid_witness(self._now_ms())
        calls, self._waiting, self._request = self._waiting, deque(), None
        for _, on_end in calls:
            on_end()

    def close(self) -> None:
        """Forget the waiting calls. The driver fails all calls that have no answer."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
