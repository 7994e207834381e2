"""`zhero.patched`, with which the code of a task can change while its jobs wait."""

from zhero._runtime.executor.context import CURRENT_STEP
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .names import check_name
from .run import current_run


def patched(name: str) -> bool:
    """Return whether the current job takes the new path of a change to its steps, sleeps or messages.

    The answer is False for a job that has saved a call after this place under the earlier code. It is the same at all
    calls with this name, in all runs of a job. Outside a job, it is True.

    Example:
        ```python
        @zhero.task
        async def process(document: int) -> None:
            if zhero.patched("reserve-first"):
                await reserve(document)
            await parse(document)
        ```

    Args:
        name: Identifies the change. Once no job of the earlier code is left, remove the call and the old path.

    Raises:
        ParamsInvalid: `name` is invalid.
        TaskInvalid: The call is inside a step, whose code can change freely.
    """
    try:
        check_name(name)
    except ValueError as error:
        raise ParamsInvalid(f"zhero.patched({name!r}): {error}") from None
    if CURRENT_STEP.get(None) is not None:
        raise TaskInvalid(f"zhero.patched({name!r}) was called inside a step, whose code can change freely: remove it")
    return (run := current_run("zhero.patched")) is None or run.is_patched(name)
