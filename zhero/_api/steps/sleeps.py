"""`zhero.sleep`, a sleep that lasts across deploys and crashes."""

from datetime import datetime, timedelta

from zhero._model.codec.step_record import CallKind, EntryOutcome
from zhero._runtime.channel import require_no_event_loop
from zhero._system.concurrency.blocking import drive
from zhero._system.errors import ParamsInvalid
from zhero._system.units import Duration

from ..tasks.times import duration_ms, timestamp_ms, until_ms
from .names import check_name
from .replay import Request
from .run import run_for_wait
from .waits import BranchWait


async def sleep(until: Duration | datetime, *, name: str = "") -> None:
    """Pause the current job. Its end is fixed when the job first gets here, and lasts across deploys and crashes.

    If more than a second remains and no step is running, the job is suspended. It then holds no worker slot and no
    permit, and uses no retry. It continues with a new run, which replays the saved steps. If a suspension could change
    what the code does, the job waits in memory instead. `docs/guides/steps.md` has the rules.

    Example:
        ```python
        await zhero.sleep(timedelta(days=7))
        ```

    Args:
        until: A `Duration`, or a `datetime` with a time zone. A negative duration or a
            time in the past does not pause the job.
        name: Identifies the sleep, and is shown in the job's view. Without a name, its position identifies it.

    Raises:
        ParamsInvalid: `until` or `name` is invalid.
        TaskInvalid: The call is inside a step.
        NotRunning: The call is outside a job.
    """
    run = run_for_wait("zhero.sleep")
    now_ms = run.state.now_ms()
    try:
        check_name(name, may_be_empty=True)
        length_ms = until_ms(timestamp_ms(until), now_ms) if isinstance(until, datetime) else wait_length_ms(until)
    except ValueError as error:
        raise ParamsInvalid(f"zhero.sleep({until!r}, name={name!r}): {error}") from None
    # Parallel sleeps without names can begin in another order in each run, and differ only in this.
    digest = b"" if name or isinstance(until, datetime) else str(length_ms).encode()
    async with run.call(Request(CallKind.SLEEP, name, digest)) as call:
        if not call.saved:
            await run.begin(only_saves=True)
            call.saved.append(call.entry(EntryOutcome.WAITING, duration_ms=length_ms, until_ms=now_ms + length_ms))
            await run.state.save(call.saved[0])
        if call.saved[-1].outcome is EntryOutcome.WAITING:
            text = f"sleeping ({name})" if name else "sleeping"
            await run.waits.wait(BranchWait(call.saved[0].until_ms, text, call=call.id))
            await run.begin()
            # The entry gives the end its place among the outcomes of other branches.
            await run.state.save(call.entry(EntryOutcome.RETURNED, until_ms=call.saved[0].until_ms))


def sleep_sync(until: Duration | datetime, *, name: str = "") -> None:
    """Pause the current job like `sleep`, in a plain function."""
    require_no_event_loop("zhero.sleep_sync()", "use `await zhero.sleep(...)` here")
    drive(sleep(until, name=name))


def wait_length_ms(length: object) -> int:
    """Convert the length of a wait to milliseconds, or raise `ValueError`. A computed length may be negative."""
    is_past = length < timedelta(0) if isinstance(length, timedelta) else isinstance(length, int | float) and length < 0
    return 0 if is_past else duration_ms(length)
