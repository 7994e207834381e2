"""The output of durable steps: a step's parts are saved with its result, or withdrawn if its try fails."""

from zhero._model.codec.output import split_parts
from zhero._model.codec.step_record import RecordEntry, layout_entry, recorded_output
from zhero._runtime.executor.context import ON_OUTPUT, RunningJob
from zhero._runtime.executor.output import StepTry


def keep_parts(running: RunningJob, step_try: StepTry, entry: RecordEntry) -> RecordEntry:
    """Return the entry of a step's result, together with the parts that the try has emitted."""
    if step_try.first_position is None:
        step_try.is_over = True
        return entry
    parts, has_lost_parts = running.open_output().keep(step_try)
    return entry._replace(parts=parts, has_lost_parts=has_lost_parts)


def withdraw_parts(running: RunningJob, step_try: StepTry, *, is_last: bool) -> None:
    """Remove the parts of a try that has ended, unless `keep_parts` has taken them. `is_last`: no retry follows."""
    if not step_try.is_over and step_try.first_position is not None:
        running.open_output().withdraw(step_try, is_last=is_last)
        _notify(running)
    step_try.is_over = True


def note_result(running: RunningJob, entry: RecordEntry, *, is_replayed: bool) -> None:
    """Emit the saved parts of a replayed step, and hide the result of a sensitive step in all later parts."""
    if entry.is_sensitive:
        output = running.open_output()
        output.secrets.append(entry.data)
        output.redact = None
    if is_replayed and (entry.parts or entry.has_lost_parts):
        running.open_output().add(split_parts(entry.parts), is_truncated=entry.has_lost_parts)
        _notify(running)


def unsaved_layout(running: RunningJob) -> RecordEntry | None:
    """Return the entry that the record needs in order to show the output of a suspended run, or None."""
    if running.output is None or running.stop is not None or not (parts := running.output.snapshot().parts):
        return None
    recorded = recorded_output(running.run.checkpoint, 0).parts
    return None if parts == recorded[: len(parts)] else layout_entry(recorded, parts)


def _notify(running: RunningJob) -> None:
    if (on_output := ON_OUTPUT.get(None)) is not None:  # The garbage collector closes a coroutine in another context.
        on_output(running)
