"""The output of one run, in the memory of the process that runs the job."""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from zhero._model.codec.output import Batch, Cursor, Output, split_parts
from zhero._model.codec.step_record import recorded_output
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.limits import OUTPUT_MAX_BYTES, OUTPUT_MAX_COUNT
from zhero._model.schema.values import Run


class StepTry:
    """One try of a durable step, to which the parts that it emits belong.

    Attributes:
        first_position: A position before which the output has no part of this try, or None if it has emitted nothing.
        is_over: Whether the step's function has ended. A task that it has left behind can emit nothing more.
    """

    __slots__ = ("first_position", "is_over")

    def __init__(self) -> None:
        self.first_position: int | None = None
        self.is_over = False


class OutputChange(NamedTuple):
    """An update from a child process to its node: keep the first `kept_count` parts, and append `parts`."""

    kept_count: int
    is_truncated: bool
    parts: bytes


class RunOutput:
    """The parts that a run has emitted or replayed. Any thread may use it.

    Attributes:
        secrets: The encoded results of the sensitive steps that the run has called.
        redact: The function that hides sensitive values in a part, or None until the next part needs it.
    """

    def __init__(self, run: Run) -> None:
        self.secrets: list[bytes] = []
        self.redact: Callable[[bytes], bytes] | None = None
        self.generation = continuation_of(run.header.carried).generation
        self._run = run
        self._lock = threading.RLock()  # A signal handler or a finalizer may emit.
        self._own = Output(self.generation)
        self._owners: list[StepTry | None] = []  # for each part
        self._size_bytes = 0
        self._truncated_by: set[StepTry | None] = set()  # the unfinished tries that have lost a part, or None
        self._withdrawn = deque[tuple[int, bytes]]()  # the position and the parts of each step's last, failed try
        self._withdrawn_bytes = 0
        self._recorded: Output | None = None
        self._is_replaying = bool(run.checkpoint)
        self._sent_count = 0  # the first parts that `take_change` has returned, and that have not changed since

    def add(self, parts: Sequence[bytes], owner: StepTry | None = None, *, is_truncated: bool = False) -> None:
        """Append parts, and drop those beyond the limits. After a dropped part, all later ones are dropped too."""
        with self._lock:
            if owner is not None and owner.is_over:
                return
            if owner is not None and owner.first_position is None:
                owner.first_position = len(self._owners)
            for part in parts:
                is_full = self._size_bytes + len(part) > OUTPUT_MAX_BYTES or len(self._owners) >= OUTPUT_MAX_COUNT
                if is_full or self._truncated_by:
                    is_truncated = True
                    break
                self._owners.append(owner)
                self._own.parts.append(part)
                self._size_bytes += len(part)
            if is_truncated:
                self._truncated_by.add(owner)

    def keep(self, step: StepTry) -> tuple[bytes, bool]:
        """End a try that has returned. Return its parts, and whether it has lost any."""
        with self._lock:
            step.is_over, first = True, step.first_position or 0
            if is_truncated := step in self._truncated_by:
                self._truncated_by = self._truncated_by - {step} | {None}
            pairs = zip(self._own.parts[first:], self._owners[first:], strict=True)
            return b"".join([part for part, owner in pairs if owner is step]), is_truncated

    def withdraw(self, step: StepTry, *, is_last: bool) -> None:
        """End a try that has failed, and remove its parts. Those of a step's last try return if the run fails too."""
        with self._lock:
            step.is_over = True
            self._truncated_by.discard(step)
            if step not in self._owners:
                return
            first = self._owners.index(step)
            later = [*zip(self._own.parts[first:], self._owners[first:], strict=True)]
            self._cut(first)
            if is_last:
                self._keep_withdrawn(first, b"".join([part for part, owner in later if owner is step]))
            for part, owner in later:
                if owner is step:
                    continue
                self._own.parts.append(part)
                self._owners.append(owner)
                self._size_bytes += len(part)
            for owner in [*self._owners[first:], *self._truncated_by]:
                if owner is not None and owner.first_position is not None:
                    owner.first_position = min(owner.first_position, first)

    def _keep_withdrawn(self, position: int, parts: bytes) -> None:
        self._withdrawn.append((position, parts))
        self._withdrawn_bytes += len(parts)
        while self._withdrawn_bytes > OUTPUT_MAX_BYTES:
            self._withdrawn_bytes -= len(self._withdrawn.popleft()[1])

    def restore_last_tries(self) -> None:
        """Put back the parts of the steps that have failed or were cancelled. Call this if the run has ended so too."""
        with self._lock:
            if not self._withdrawn:
                return
            parts, is_truncated = [*self._own.parts], bool(self._truncated_by)
            while self._withdrawn:
                position, data = self._withdrawn.pop()
                parts[position:position] = split_parts(data)
            self._withdrawn_bytes = 0
            self._cut(0)
            self._truncated_by.clear()
            self.add(parts, is_truncated=is_truncated)

    def _cut(self, count: int) -> None:
        self._size_bytes -= sum(map(len, self._own.parts[count:]))
        self._own.cut(count)
        del self._owners[count:]
        self._sent_count = min(self._sent_count, count)

    def snapshot(self) -> Output:
        with self._lock:
            return Output(self.generation, self._own.parts, bool(self._truncated_by))

    def last_visible(self) -> Output:
        """Return what readers keep of a run that has not succeeded. It may have ended during its replay."""
        with self._lock:
            self.restore_last_tries()
            return Output(self.generation, self._visible().parts, bool(self._truncated_by))

    def read(self, after: Cursor, max_bytes: int) -> Batch:
        """Return the next parts for a reader."""
        with self._lock:
            return self._visible().read(after, max_bytes)

    def _visible(self) -> Output:
        """Return the output of the record while the run repeats that output, so that a replay resets no reader."""
        if self._is_replaying:
            recorded = self._recorded = self._recorded or recorded_output(self._run.checkpoint, self.generation)
            own = self._own.parts
            if len(own) < len(recorded.parts) and own == recorded.parts[: len(own)]:
                return recorded
            self._is_replaying, self._recorded = False, None
        return self._own

    def take_change(self) -> OutputChange:
        """In a child process, return what has changed since the last call."""
        with self._lock:
            kept_count, self._sent_count = self._sent_count, len(self._owners)
            return OutputChange(kept_count, bool(self._truncated_by), b"".join(self._own.parts[kept_count:]))

    def apply_change(self, change: OutputChange) -> None:
        """On the node, follow the output of a child process.

        Raises:
            ValueError: The change is damaged.
        """
        with self._lock:
            self._cut(change.kept_count)
            self._truncated_by.clear()
            self.add(split_parts(change.parts), is_truncated=change.is_truncated)
