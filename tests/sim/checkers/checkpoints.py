"""Checks that a run continues from the last checkpoint that its job has saved (guarantees P3 and P9).

This checker sees what task code sees: the reply to `save`, and the checkpoint that the next run receives. `changes.py`
checks the checkpoints inside the shards.

An append counts as the whole record that its run would have afterwards. A record that mixes two histories was therefore
never saved.
"""

from collections import Counter
from itertools import pairwise

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult, Answer, Call, SaveCheckpoint
from zhero._model.schema.values import OVERLAP_BYTES, STEP_RECORD_PREFIX, Run

from ..coverage import count_exemption
from ..trace import InvariantViolation, format_value
from .generations import generation_of
from .job_history import JobHistories, JobHistory
from .staleness import Staleness


class CheckpointChecker:
    """A checker that verifies the checkpoint with which each run starts."""

    def __init__(self, histories: JobHistories, staleness: Staleness, coverage: Counter[str]) -> None:
        self._histories = histories
        self._staleness = staleness
        self._coverage = coverage
        self._saved: dict[JobId, list[bytes]] = {}  # job -> the checkpoints that its runs have sent, oldest first
        self._confirmed: dict[JobId, tuple[bytes, int]] = {}  # job -> its last confirmed checkpoint, and the time

    def on_call(self, call: SaveCheckpoint) -> None:
        """Record that a run has sent a checkpoint."""
        self._saved.setdefault(call.job, []).append(self._checkpoint_after(call))

    def on_inherited(self, job: JobId, checkpoint: bytes) -> None:
        """Record the step record with which a cleanup job begins."""
        self._saved.setdefault(job, []).append(checkpoint)

    def _checkpoint_after(self, call: SaveCheckpoint) -> bytes:
        if not call.offset:
            return call.state
        overlap = call.state[:OVERLAP_BYTES]
        record = next((item for item in self._saved[call.job] if item[call.offset :] == overlap), b"")
        return record[: call.offset] + call.state

    def on_answer(self, call: Call, answer: Answer, since_us: int, at_us: int) -> None:
        """Record that a run has received the confirmation of a checkpoint.

        Raises:
            InvariantViolation: The checkpoint came from a run that a later one had replaced.
        """
        if not isinstance(call, SaveCheckpoint) or answer != ActionResult(True):
            return
        history = self._histories.jobs[call.job]
        latest = max((item.run.attempt for item in history.runs if item.at_us < since_us), default=0)
        # If the attempts have ever gone back or been repeated, a shard may still have the earlier run. That includes
        # the caller's run, which can send its first append in the microsecond in which it starts.
        attempts = [
            item.run.attempt
            for item in history.runs
            if item.at_us < since_us or (item.at_us, item.run.attempt) == (since_us, call.attempt)
        ]
        is_outdated = 0 < call.attempt < latest and attempts == sorted(set(attempts))
        if is_outdated and not self._find_exemption(history, since_us, at_us):
            raise InvariantViolation(
                f"P9: an append of attempt {call.attempt} was accepted after a later run", call.job
            )
        checkpoint, (earlier, _) = self._checkpoint_after(call), self._confirmed.get(call.job, (b"", 0))
        if call.offset is None or not earlier.startswith(checkpoint):  # A resent append confirms nothing new.
            self._confirmed[call.job] = (checkpoint, at_us)

    def on_run_start(self, history: JobHistory, run: Run, at_us: int) -> None:
        """Check the checkpoint of a starting run. Call this before the run is recorded.

        Raises:
            InvariantViolation: The job never saved this checkpoint, or has saved a later one.
        """
        saved = [b"", *self._saved.get(run.job, ())]
        if run.checkpoint not in saved:
            raise InvariantViolation(
                f"P3: a job started with the checkpoint {format_value(run.checkpoint)}, which it never saved", run.job
            )
        self._coverage["run continued from a checkpoint"] += bool(run.checkpoint)
        self._coverage["run continued from a step record"] += run.checkpoint.startswith(STEP_RECORD_PREFIX)
        confirmed, confirmed_us = self._confirmed.pop(run.job, (b"", 0))
        if any(generation_of(earlier.run) != generation_of(run) for earlier in history.runs[-1:]):
            return  # The confirmed checkpoint belongs to another generation; see `generations.py`.
        if confirmed.startswith(STEP_RECORD_PREFIX):
            has_confirmed = run.checkpoint.startswith(confirmed)
        else:
            has_confirmed = saved.index(run.checkpoint) >= saved.index(confirmed)
        # A later enqueue call with the same id creates a new job.
        if has_confirmed or len(history.enqueues) > 1:
            if confirmed and len(history.enqueues) == 1:
                self._confirmed[run.job] = (confirmed, confirmed_us)
            return
        if not (exemption := self._find_exemption(history, confirmed_us, at_us)):
            raise InvariantViolation(
                f"P9: a job started without the checkpoint that was confirmed at {confirmed_us / 1000:.0f} ms", run.job
            )
        count_exemption(self._coverage, "P9: a job started without its last checkpoint", exemption)

    def _find_exemption(self, history: JobHistory, since_us: int, at_us: int) -> str:
        """Name a reason why a primary may lack the state that the job had at `since_us`, or return ""."""
        # If two workers have had the job, their checkpoints are concurrent, and either may win.
        has_overlapped = any(
            not earlier.ended_us or earlier.ended_us > later.at_us
            for earlier, later in pairwise(history.runs)
            if not earlier.node.has_exited or earlier.node.exited_at_us > later.at_us
        )
        return (
            self._staleness.find_separation(since_us)
            or self._staleness.find_loss(since_us, self._histories.backups(history), at_us)
            or ("two workers had the job" if has_overlapped else "")
        )
