"""The calls on the node's event loop that wait for the witness (see `_core/calls/witness.py`).

One request is under way at a time. The next one has the records of all calls that have arrived meanwhile.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from zhero._core.calls.intake import Intake
from zhero._model.schema.messages import Frame

from ..clock import Clock
from ..intake_queue import SILENCE_MS, Queued, UnconfirmedRecords
from ..network.transport import Transport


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
