"""Both sides of the exchange with a witness in a simulated process; see `_runtime/driver/witness.py`."""

from collections.abc import Callable

from zhero._core.calls.intake import Intake
from zhero._core.calls.witness import Witness
from zhero._model.schema.effects import Effect, Send
from zhero._model.schema.messages import Frame, IntakeRecords
from zhero._runtime.intake_queue import SILENCE_MS, Queued

from ..environment.disk import SimDisk
from .loop import SimScheduler

_SEND_DELAYS_US = (0, 0, 0, 300, 5_000)
"""The delays of a request or a reply. Each has a connection of its own, so log entries can overtake it."""
_LOSS_PROBABILITY = 0.02


def store_records(witness: Witness, disk: SimDisk | None, frame: Frame, simulation: SimScheduler) -> list[Effect]:
    """Handle a frame with `IntakeRecords`, and return the reply."""
    (message,) = frame.messages
    assert isinstance(message, IntakeRecords)
    if (records := witness.check(frame, message)) and not (disk is not None and (disk.is_full or disk.fails)):
        if disk is not None:
            disk.append_to_intake(message.shard_id, records, witness.serial + 1, simulation.now_us, is_witnessed=True)
        witness.keep(message.shard_id, records)
        simulation.coverage["records of several calls witnessed"] += len(message.records) > 1
    return [Send(frame.sender, witness.reply(frame, message))]


class SimWitnessCalls:
    """The calls of one process that wait for its witness.

    Args:
        in_thread: Runs an action in a caller's thread, which continues while the loop is blocked.
    """

    def __init__(
        self,
        intake: Intake,
        simulation: SimScheduler,
        now_ms: Callable[[], int],
        send: Callable[[Frame], None],
        in_thread: Callable[[Callable[[], None]], None],
    ) -> None:
        self._intake = intake
        self._simulation = simulation
        self._now_ms = now_ms
        self._send = send
        self._in_thread = in_thread
        self._waiting: dict[Queued, tuple[Callable[[], None], Callable[[], None]]] = {}

    def confirm(self, queued: Queued, on_stored: Callable[[], None], on_failure: Callable[[], None]) -> None:
        """Send the records of a call, and later call one of the two functions."""
        assert queued.unconfirmed is not None
        self._waiting[queued] = on_stored, on_failure
        frame, _ = queued.unconfirmed.request()
        self._transmit(lambda: self._send(frame))
        self._simulation.call_later(SILENCE_MS * 1_000, lambda: self._in_thread(lambda: self._give_up(queued)))

    def receive(self, frame: Frame) -> None:
        self._transmit(lambda: self._handle_reply(frame))

    def _transmit(self, action: Callable[[], None]) -> None:
        simulation = self._simulation
        if simulation.rng.random() < _LOSS_PROBABILITY:
            simulation.coverage["message of a witness lost"] += 1
        else:
            simulation.call_later(simulation.rng.choice(_SEND_DELAYS_US), lambda: self._in_thread(action))

    def _handle_reply(self, frame: Frame) -> None:
        for queued in [*self._waiting]:
            assert queued.unconfirmed is not None
            queued.unconfirmed.handle_reply(frame)
            if queued.is_confirmed:
                self._waiting.pop(queued)[0]()

    def _give_up(self, queued: Queued) -> None:
        if (callbacks := self._waiting.pop(queued, None)) is not None:
            self._simulation.coverage["call repeated without the witness"] += 1
            self._intake.avoid_witness(self._now_ms())
            callbacks[1]()
