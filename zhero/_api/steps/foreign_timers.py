"""Find a timer around a call that a replay could not repeat.

The timeouts in `timeouts.py` cancel the call, and that is saved. Any other timer either lets the code go on while the
call is unfinished, or would start again in every run. A replay returns the call's outcome at once, so the code would
take another path.
"""

from collections.abc import Iterator

from .asyncio_internals import awaiters_of, is_in_wait, is_only_sleeping, tasks_limited_by
from .branches import JobTasks
from .suspension import caller_in

ADVICE = (
    "a replay could not repeat what that decides. Use `timeout=`, `asyncio.timeout`, `asyncio.wait_for` or a cancel "
    "scope of AnyIO around the call or its `TaskGroup`, or let the call race with `zhero.sleep`"
)


def find_foreign_timer(tasks: JobTasks, task: object) -> str | None:
    """Describe such a timer around the call that an asyncio task is making, or return None."""
    return next(_foreign_timers(tasks, task), None)


def _foreign_timers(tasks: JobTasks, task: object) -> Iterator[str]:
    chain = [task]
    for awaited in chain:
        for waiter in awaiters_of(awaited):
            if waiter not in chain and tasks.has(waiter):
                chain.append(waiter)
                if is_in_wait(waiter, tasks.awaitable_of(waiter)) or tasks.timers:
                    yield from _timers_of_waiter(tasks, waiter, awaited)
    if tasks.timers:
        saved = {id(timeout.source) for member in chain for timeout in tasks.stack_of(member).timeouts}
        limited = {id(item) for member in chain for item in (member, *tasks.stack_of(member).managers)} - saved
        for timer in tasks.timers:
            if not limited.isdisjoint(map(id, tasks_limited_by(timer))):
                yield f"a timer that calls {timer.function.name}"


def _timers_of_waiter(tasks: JobTasks, waiter: object, awaited: object) -> Iterator[str]:
    stack = tasks.stack_of(waiter)
    if awaited not in stack.awaited:  # The task has only started it, in a task group.
        return
    name = caller_in(stack).name
    if stack.has_alarm:
        yield f"the timeout of `asyncio.wait` in {name}"
    if stack.is_race and any(map(is_only_sleeping, stack.awaited)):
        yield f"a race with `asyncio.sleep` in {name}"
    if stack.timeouts and awaited not in stack.children:
        yield f"a timeout around `asyncio.wait` or `shield` in {name}, which pass no cancellation on"
