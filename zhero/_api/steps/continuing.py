"""`zhero.Continue`, with which a job starts afresh, so that a loop can go on for ever."""

from typing import TYPE_CHECKING, Any, Never, cast

from zhero._model.codec.mail import Reading
from zhero._model.codec.step_record import read_entries
from zhero._model.schema.continuations import FreshStart, with_continuation
from zhero._model.schema.limits import CARRIED_MAX_BYTES, CONTINUE_MAX_BYTES
from zhero._model.schema.payloads import carried_size
from zhero._model.schema.values import Run
from zhero._runtime.executor.context import INLINE, RUNNING
from zhero._runtime.executor.step_scope import SCOPE, Continuing
from zhero._system.errors import ParamsInvalid, TaskInvalid

if TYPE_CHECKING:
    from .run import Run as StepRun


class Continue(Continuing):
    """A signal to start the job afresh with new arguments, an empty record of steps and all its retries.

    The job keeps its id, its options, its unread messages and the readers of its stream. Callers that wait for its
    result go on waiting. `docs/guides/steps.md` has the rules.

    Example:
        ```python
        @zhero.task
        async def watch(feed: str, seen: int = 0) -> None:
            seen = await import_entries(feed, seen)
            await zhero.sleep("5m")
            raise zhero.Continue(feed=feed, seen=seen)
        ```

    Args:
        arguments: The arguments of the next run, by name. One that is omitted gets its default value.

    Raises:
        ParamsInvalid: The arguments do not fit the task, or have more than 256 KiB when encoded.
        TaskInvalid: The job cannot start afresh, for example because it is a step of a workflow.
    """

    def __init__(self, /, *positional: Never, **arguments: Any) -> None:
        if positional:
            raise ParamsInvalid("pass the arguments of Continue by name, as in `Continue(page=2)`")
        scope, running = SCOPE.get(None), RUNNING.get(None)
        # A task that was called directly has no job. Its caller gets the signal, and can read the arguments.
        is_job = scope is not None and running is not None and INLINE.get(None) is None
        super().__init__(_request(running.run, arguments).pack() if running is not None and is_job else b"")
        self.arguments: dict[str, Any] = arguments


def _request(run: Run, arguments: dict[str, Any]) -> FreshStart:
    task, encoder = run.header.task, SCOPE.get().encode_arguments
    if encoder is None:
        raise TaskInvalid(f"task {task} cannot raise Continue: define it with @zhero.task")
    if run.header.step is not None or run.number:
        kind = "a scheduled run of a periodic task" if run.number else "a step of a workflow"
        raise TaskInvalid(f"task {task}: {kind} cannot raise Continue: enqueue a separate job for the loop")
    params, definition = encoder(arguments)
    if len(params) > CONTINUE_MAX_BYTES:
        raise ParamsInvalid(
            f"task {task}: the arguments of Continue have {len(params)} bytes, and the limit is {CONTINUE_MAX_BYTES}: "
            "store the data elsewhere and pass its key"
        )
    steps = cast("StepRun | None", SCOPE.get().run)
    entries = [*read_entries(run.checkpoint), *(() if steps is None else steps.last_entries())]
    continuation = Reading(entries, run.header.carried).next_continuation().text
    if carried_size(with_continuation(run.header.carried, continuation)) > CARRIED_MAX_BYTES:
        raise ParamsInvalid(
            f"task {task}: the job's headers and the names of its queued messages need more than {CARRIED_MAX_BYTES} "
            "bytes, so it cannot continue: use fewer or shorter ones"
        )
    return FreshStart(continuation, definition, params)
