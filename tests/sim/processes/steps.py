"""The calls of a simulated job with durable steps: appends to its record, and the wake after a suspension."""

from collections import Counter
from collections.abc import Callable
from random import Random

from zhero._model.codec.step_record import pack_append
from zhero._model.schema.requests import ActionResult, Answer, Call, SaveCheckpoint, WakeJob
from zhero._model.schema.values import JOB_SLEEPING, JOB_WAITING, STEP_RECORD_PREFIX, Run, RunReport

from ..environment.routes import CallLater
from ..tasks import snooze_report

Ask = Callable[[Call, Callable[[Answer], None]], Callable[[], None]]
"""A function that makes a call on the executor's node. See `SimNode.ask`."""

_STORED = ActionResult(True)
_RESUME_MS = 1_000
_LATE_PROBABILITY = 0.2
_DELAYS_US = (0, 20_000, 1_000_000, 4_000_000)
"""The longest delays of a late call. It can thus arrive before the end of its run, or during a later run."""


class SimSteps:
    """Makes the calls that durable steps make. Some of them are repeated, or arrive after their run has ended."""

    def __init__(self, rng: Random, call_later: CallLater, ask: Ask, coverage: Counter[str]) -> None:
        self._rng = rng
        self._call_later = call_later
        self._ask = ask
        self._coverage = coverage

    def append(self, run: Run, resume: Callable[[], None], finish: Callable[[RunReport], None]) -> None:
        """Save a step. Then resume the run, or suspend it if the cluster has not stored the step."""
        call = self._next_append(run)

        def on_answer(answer: Answer) -> None:
            if answer != _STORED:
                finish(snooze_report(run, JOB_SLEEPING, _RESUME_MS))
                return
            # The engine shares this object, and reports the record to the next primary.
            run.checkpoint = run.checkpoint[: call.offset] + call.state
            if self._rng.random() < _LATE_PROBABILITY:
                self._ask_later(call, "resent append")
            resume()

        self._ask(call, on_answer)

    def on_run_end(self, run: Run, report: RunReport) -> None:
        """Send the message that the job waits for, unless the wait is to time out. An abandoned step may still save."""
        if self._rng.random() < _LATE_PROBABILITY:
            self._ask_later(self._next_append(run), "late append")
        if report.outcome.failure is not None and report.outcome.failure.kind == JOB_WAITING:
            for _ in range(self._rng.randint(0, 3)):
                self._ask_later(WakeJob(run.job, run.attempt), "wake by attempt")

    def _next_append(self, run: Run) -> SaveCheckpoint:
        # Few sizes occur, so that diverged records often have the same size, or differ by the size of the overlap.
        entry = self._rng.randbytes(self._rng.choice((4, 8)))
        state, offset = pack_append(run.checkpoint or STEP_RECORD_PREFIX, [entry])
        return SaveCheckpoint(run.job, state, offset, run.attempt)

    def _ask_later(self, call: Call, situation: str) -> None:
        def on_answer(answer: Answer) -> None:
            self._coverage[f"{situation} {'accepted' if answer == _STORED else 'refused'}"] += 1

        def send() -> None:
            self._ask(call, on_answer)

        self._call_later(self._rng.randint(0, self._rng.choice(_DELAYS_US)), send)
