"""All reading of the internals of asyncio, uvloop, AnyIO and the interpreter's coroutines.

None of them has a public way to show what a task awaits, which `with` blocks it is in, or which timers are set. This
module reports those facts and draws no conclusion. No read has a default, so a renamed attribute raises an exception.
`check` detects the changes that raise none. In both cases, the job waits in memory.

Read a task on its event loop while no task is running, because a running coroutine does not show its stack.
"""

import asyncio
import contextlib
import dis
import gc
import inspect
import itertools
import math
import sys
import threading
import traceback
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextvars import Context
from functools import lru_cache
from types import (
    AsyncGeneratorType,
    BuiltinMethodType,
    CellType,
    CodeType,
    CoroutineType,
    FrameType,
    GeneratorType,
    MethodType,
)
from typing import Any, NamedTuple

from zhero._model.codec.encodings import type_of

_ATTRIBUTES: dict[type, tuple[str, str]] = {
    CoroutineType: ("cr_frame", "cr_await"),
    GeneratorType: ("gi_frame", "gi_yieldfrom"),
    AsyncGeneratorType: ("ag_frame", "ag_await"),
}
_WRAPPERS = ("async_generator_asend", "async_generator_athrow", "anext_awaitable", "coroutine_wrapper")
"""The awaitables that the interpreter puts around a coroutine or a generator. Their types have no public names."""
_EXITS = ("__exit__", "__aexit__")
_OWN_PACKAGE = "zhero._api.steps."
"""The package whose frames `Stack` skips. Only the self-check opens a timeout or an unsafe block there."""
_GENERATOR_MANAGERS = ("_GeneratorContextManager", "_AsyncGeneratorContextManager")


def _is_from_anyio(value: object, module: str, name: str) -> bool:
    # An application that uses AnyIO has already imported it.
    return module in sys.modules and issubclass(type(value), getattr(sys.modules[module], name))


# --- timeouts ---------------------------------------------------------------------------------------------------------


class Timeout:
    """An open `asyncio.Timeout`. The subclasses describe other timeouts, and all times are those of the event loop.

    Attributes:
        source: The object that implements the timeout.
    """

    def __init__(self, source: Any) -> None:
        self.source = source
        self._loop = asyncio.get_running_loop()

    @property
    def when(self) -> float:
        return math.inf if (when := self.source.when()) is None else float(when)

    @property
    def has_expired(self) -> bool:
        return bool(self.source.expired())

    def move(self, when: float) -> None:
        """Make the timeout expire at an earlier time."""
        self.source.reschedule(when)


class _CancelScope(Timeout):
    """A cancel scope of AnyIO. This class uses only its public API."""

    @property
    def when(self) -> float:
        return float(self.source.deadline)

    @property
    def has_expired(self) -> bool:
        return bool(self.source.cancel_called) and self.when <= self._loop.time()

    def move(self, when: float) -> None:
        self.source.deadline = when


def _as_timeout(value: Any) -> Timeout | None:
    if _is_from_anyio(value, "anyio", "CancelScope"):
        return _CancelScope(value) if value._active else None
    is_open = issubclass(type(value), asyncio.Timeout) and value._state.value in ("active", "expiring")
    return Timeout(value) if is_open else None


# --- tasks ------------------------------------------------------------------------------------------------------------


class Function(NamedTuple):
    module: str
    name: str


_SLEEP, _WAIT = Function("asyncio.tasks", "sleep"), Function("asyncio.tasks", "_wait")


class Stack:
    """The state of a suspended asyncio task. All lists have the outermost item first.

    Args:
        awaitable: The awaitable at which to begin. By default, that is the task's coroutine.

    Attributes:
        functions: The coroutines and generators that await each other.
        is_complete: Whether `functions` reaches the awaited future. An awaitable of an unknown type hides the rest.
        awaited: The futures that the task awaits, directly or through a function of asyncio or a task group.
        lock: The lock or semaphore that the task is acquiring, or None.
        timeouts: The open timeouts that have a deadline.
        has_alarm: Whether `sleep` or `wait` has set a timer, which cancels nothing.
        is_race: Whether `wait` returns as soon as the first of `awaited` is done.
        direct_timeouts: The sources of the timeouts of asyncio that the coroutines refer to, in the order of frames.
        children: The futures that are cancelled with the task, each with the number of `timeouts` around it.
        managers: The open context managers, except timeouts, task groups and those that only combine others.
        contexts: The `contextvars` contexts in variables, such as the one in which `to_thread` runs its function.
    """

    def __init__(self, task: Any, awaitable: object = None) -> None:
        self.functions: list[Function] = []
        self.is_complete = True
        self.awaited = [*_without_gather(task._fut_waiter)]
        self.lock: object = None
        self.timeouts: list[Timeout] = []
        self.has_alarm = self.is_race = False
        self.direct_timeouts: list[object] = []
        self.children: dict[object, int] = {}
        self.managers: list[object] = []
        self.contexts: list[Context] = []
        self._seen: set[int] = set()
        cancelled = self.awaited
        self._read_chain(task.get_coro() if awaitable is None else awaitable)
        # A manager is on the stack from the start of its `__aenter__`.
        self.managers = [manager for manager in self.managers if manager is not self.lock]
        self.children.update(dict.fromkeys(cancelled, len(self.timeouts)))
        self.awaited = [item for future in self.awaited for item in _without_gather(_without_shield(future))]
        if task._fut_waiter is None or task._fut_waiter.done():  # It is about to run, as after the timeout of `wait`.
            self.awaited = []

    @property
    def is_synchronizing(self) -> bool:
        """Whether the task waits for an event, a lock or a queue."""
        return self.lock is not None or any(item.name in ("Event.wait", "Queue.get") for item in self.functions[-1:])

    def _read_chain(self, item: Any) -> None:
        while item is not None and type(item).__name__ != "FutureIter":
            if type(item).__name__ in _WRAPPERS:
                item = gc.get_referents(item)[0]
            elif (names := _ATTRIBUTES.get(item.__class__)) is None:
                self.is_complete = False
                return
            else:
                if (frame := getattr(item, names[0])) is not None:
                    self._read_frame(item, frame)
                item = getattr(item, names[1])

    def _read_frame(self, coroutine: object, frame: FrameType) -> None:
        function = Function(str(frame.f_globals.get("__name__")), frame.f_code.co_qualname)
        self.functions.append(function)
        if function.module.startswith(_OWN_PACKAGE) and function.module != __name__:
            return
        values = gc.get_referents(coroutine)
        in_cells = gc.get_referents(*[value for value in values if type(value) is CellType])
        self.contexts += [value for value in values + in_cells if type(value) is Context]
        owners = [value.__self__ if type(value) is MethodType else value for value in values]
        self.direct_timeouts += [value for value in owners if type(value) is asyncio.Timeout]
        if function.module.startswith(("asyncio.", "anyio.", "contextlib")):
            self._read_library_frame(function, frame.f_locals)
        for manager in _managers_among(values):
            self._add_manager(manager)

    def _read_library_frame(self, function: Function, variables: Any) -> None:
        if function.name.endswith(".__aexit__"):  # The interpreter has already taken this manager from the stack.
            self._add_manager(variables["self"])
        if function.name == "TaskGroup.__aexit__":
            self.awaited = [*variables["self"]._tasks]
        elif function.name in ("Lock.acquire", "Semaphore.acquire", "CapacityLimiter.acquire"):
            self.lock = variables["self"]
        elif function == _WAIT:
            self.awaited = [item for future in variables["fs"] for item in _without_gather(future)]
            self.has_alarm = variables["timeout_handle"] is not None
            self.is_race = variables["return_when"] == asyncio.FIRST_COMPLETED
        elif function == _SLEEP:
            self.has_alarm = "future" in variables

    def _add_manager(self, manager: Any) -> None:
        if id(manager) in self._seen:
            return
        self._seen.add(id(manager))
        kind = type_of(manager)
        parts: list[object] = []
        if (timeout := _as_timeout(manager)) is not None:
            self.timeouts += [timeout] * (timeout.when < math.inf)
        elif kind is asyncio.TaskGroup or _is_from_anyio(manager, "anyio.abc", "TaskGroup"):
            if kind is not asyncio.TaskGroup:
                self._add_manager(manager.cancel_scope)
            self.children.update(dict.fromkeys(manager._tasks, len(self.timeouts)))
        elif kind.__module__ == "contextlib" and kind.__name__ in _GENERATOR_MANAGERS:
            parts = [*_managers_among(gc.get_referents(manager.gen))]
        elif kind in (contextlib.ExitStack, contextlib.AsyncExitStack):
            parts = [*_managers_among([callback for _, callback in manager._exit_callbacks])]
        else:
            self.managers.append(manager)
            parts = [value for value in getattr(manager, "__dict__", {}).values() if _as_timeout(value)]
        for part in parts:
            self._add_manager(part)


def awaiters_of(task: Any) -> list[object]:
    """Return the tasks that await a task, also through a function of asyncio, or that have it in a task group."""
    return [*(task._asyncio_awaited_by or ())]


def is_in_wait(task: Any, awaitable: Any) -> bool:
    """Return whether a task may be in `asyncio.wait`. This takes less time than a `Stack` if it awaits many tasks."""
    item = task.get_coro() if awaitable is None else awaitable
    while type_of(item) is CoroutineType and item.cr_code is not vars(asyncio.tasks)["_wait"].__code__:
        item = item.cr_await
    return item is not None and type_of(item).__name__ != "FutureIter"


def is_in_as_completed(task: Any) -> bool:
    """Return whether `asyncio.as_completed` awaits a task. It starts its coroutines in the order of a set."""
    callbacks: list[Any] = task._callbacks or []
    return any(getattr(item, "__qualname__", "").startswith("_AsCompletedIterator.") for item, _ in callbacks)


def creation_number(task: Any) -> int:
    """Return a number that grows with each task that is created, or 0 if the task has a name of its own."""
    number: str = task.get_name().removeprefix("Task-")
    return int(number) if number.isdecimal() else 0


def is_only_sleeping(task: Any) -> bool:
    return isinstance(task, asyncio.Task) and getattr(task.get_coro(), "cr_code", None) is asyncio.sleep.__code__  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]


def managers_inside(manager: Any) -> Iterator[object]:
    """Yield the managers that a function with `@contextmanager` or `@asynccontextmanager` has entered, at any depth."""
    if type_of(manager).__module__ == "contextlib" and type_of(manager).__name__ in _GENERATOR_MANAGERS:
        for part in _managers_among(gc.get_referents(manager.gen)):
            yield from managers_inside(part)
    else:
        yield manager


def _managers_among(values: list[Any]) -> Iterator[object]:
    """Yield the context managers whose `with` statements have left their exit methods on a stack."""
    for value, following in itertools.pairwise([*values, None]):
        method: Any = value
        if type(value) is BuiltinMethodType and method.__name__ in _EXITS:
            yield method.__self__
        elif callable(value):
            # For a method, the stack has the function and then its receiver.
            function, owner = (method.__func__, method.__self__) if type(value) is MethodType else (value, following)
            if any(getattr(type_of(owner), name, None) is function for name in _EXITS):
                yield owner


def _without_gather(future: Any) -> Iterator[Any]:
    if type(future).__name__ == "_GatheringFuture":
        for child in future._children:
            yield from _without_gather(child)
    elif future is not None:
        yield future


def _without_shield(future: Any) -> Any:
    callbacks: list[Any] = future._callbacks or []
    for callback, _ in callbacks:
        if getattr(callback, "__qualname__", "") == "shield.<locals>._outer_done_callback":
            return inspect.getclosurevars(callback).nonlocals["inner"]
    return future


# --- threads ----------------------------------------------------------------------------------------------------------


class Block(NamedTuple):
    """An open `with` block of a running function, whose frame does not show the context manager.

    Attributes:
        value: The value of the variable after `as`, the manager if it is a decorator, or else None.
    """

    function: Function
    value: object


def _frames_of(thread_id: int) -> Iterator[FrameType]:
    is_caller = thread_id == threading.get_ident()  # Under gevent, this is the id of a greenlet, which is not listed.
    top = inspect.currentframe() if is_caller else sys._current_frames()[thread_id]  # pyright: ignore[reportPrivateUsage]
    return (frame for frame, _ in [*traceback.walk_stack(top)])


def is_in_async_to_sync(thread_id: int) -> bool:
    """Return whether a thread only waits for the coroutine that it has passed to asgiref's `async_to_sync`."""
    modules = (frame.f_globals.get("__name__") for frame in _frames_of(thread_id))
    return next(name for name in modules if name not in ("threading", "queue")) == "asgiref.current_thread_executor"


def threads_in_variables(thread_id: int, outermost_module: str) -> Iterator[tuple[Function, threading.Thread]]:
    """Yield the threads to which the local variables of a thread's functions refer."""
    for function, frame in _calls_of(thread_id, outermost_module):
        values: list[Any] = [*frame.f_locals.values()]
        yield from ((function, value) for value in values if issubclass(type_of(value), threading.Thread))


def _calls_of(thread_id: int, outermost_module: str) -> Iterator[tuple[Function, FrameType]]:
    for frame in _frames_of(thread_id):
        if (module := str(frame.f_globals.get("__name__"))) == outermost_module:
            return
        yield Function(module, frame.f_code.co_qualname), frame


def blocks_of(thread_id: int, outermost_module: str) -> Iterator[Block]:
    """Yield the open `with` blocks of a thread, from the innermost one up to the first frame of a module."""
    for function, frame in _calls_of(thread_id, outermost_module):
        for name in _targets_of_blocks(frame.f_code, frame.f_lasti):
            yield Block(function, frame.f_locals.get("self" if function.module == "contextlib" else name))


@lru_cache(maxsize=1_000)
def _targets_of_blocks(code: CodeType, offset: int) -> list[str]:
    """Return the variable after `as`, or "", for each `with` statement around an instruction."""
    bytecode: Any = dis.Bytecode(code)
    instructions = {item.offset: item for item in bytecode if item.opname != "EXTENDED_ARG"}
    entries, names = bytecode.exception_entries, list[str]()
    for handler in _handlers_around(bytecode, offset):
        if instructions[min(at for at in instructions if at > handler)].opname == "WITH_EXCEPT_START":
            start = min(item.start for item in entries if item.target == handler)
            first = instructions[min(at for at in instructions if at >= start)]
            name = first.argval[0] if first.opname.count("FAST") == 2 else first.argval  # two instructions in one
            names.append(name if first.opname.startswith(("STORE_FAST", "STORE_DEREF")) else "")
    return names


def is_in_finally(outermost_module: str) -> bool:
    """Return whether the caller is inside a `finally` block, even if no exception has led there."""
    return any(
        _is_finally(frame.f_code, frame.f_lasti) for _, frame in _calls_of(threading.get_ident(), outermost_module)
    )


@lru_cache(maxsize=1_000)
def _is_finally(code: CodeType, offset: int) -> bool:
    # The compiler copies such a block: once for each ordinary way out of `try`, and once into its exception handler.
    bytecode: Any = dis.Bytecode(code)
    instructions = {item.offset: item for item in bytecode if item.opname != "EXTENDED_ARG"}

    def handler_depth(start: int) -> int:
        return sum(instructions[at].opname == "COPY" for at in _handlers_around(bytecode, start) if at in instructions)

    own = instructions[max(at for at in instructions if at <= offset)]
    if any((item.opname, item.positions) == ("WITH_EXCEPT_START", own.positions) for item in instructions.values()):
        return False  # The entry and the exits of a `with` statement share one position.
    copies = [item for item in instructions.values() if (item.opname, item.positions) == (own.opname, own.positions)]
    return any(handler_depth(item.offset) > handler_depth(own.offset) for item in copies)


def _handlers_around(bytecode: Any, offset: int) -> Iterator[int]:
    """Yield the offsets of the exception handlers around an instruction. Each is covered by the one around it."""
    for _ in (entries := bytecode.exception_entries):
        if (offset := next((item.target for item in entries if item.start <= offset < item.end), -1)) < 0:
            return
        yield offset


@lru_cache(maxsize=1)
def check_threads() -> None:
    """Raise an exception if `blocks_of` or `threads_in_variables` misreads the calling thread."""
    thread = threading.Thread()
    if not any(found is thread for _, found in threads_in_variables(threading.get_ident(), "")):
        raise RuntimeError("cannot read the variables of a thread")
    with memoryview(b"") as view, contextlib.nullcontext():
        try:  # Another kind of block lies between the instruction and the `with` blocks.
            blocks = [*blocks_of(threading.get_ident(), "")]
        finally:
            view.release()
    if [type(block.value) for block in blocks if block.function.name == "check_threads"] != [type(None), memoryview]:
        raise RuntimeError("cannot read the `with` blocks of a thread")


# --- timers -----------------------------------------------------------------------------------------------------------


class Timer(NamedTuple):
    """A pending call of the event loop. `targets` has the receiver of the callback, and its arguments."""

    function: Function
    targets: tuple[object, ...]
    context: Context


def _scheduled_calls(loop: Any, is_wanted: Callable[[Context], bool]) -> list[tuple[Any, Any, Context]]:
    if isinstance(loop, asyncio.BaseEventLoop):
        handles: list[Any] = vars(loop)["_scheduled"]
        return [(it._callback, it._args, it._context) for it in handles if is_wanted(it._context) and not it._cancelled]
    # uvloop keeps its timers in a set.
    sets: list[Any] = [value for value in gc.get_referents(loop) if type(value) is set]
    rows = [gc.get_referents(item) for items in sets for item in items if type(item).__name__ == "TimerHandle"]
    calls = [(row[0], row[1], next(value for value in row if type(value) is Context)) for row in rows]
    return [call for call in calls if is_wanted(call[2])]


def timers_of(loop: Any, is_wanted: Callable[[Context], bool]) -> Iterator[Timer]:
    """Yield the timers that were set in some contexts, except those of `asyncio.sleep`, which `Stack` shows."""
    for callback, arguments, context in _scheduled_calls(loop, is_wanted):
        function = Function(
            getattr(callback, "__module__", None) or "", getattr(callback, "__qualname__", "a function")
        )
        if function != ("asyncio.futures", "_set_result_unless_cancelled"):
            yield Timer(function, (getattr(callback, "__self__", None), *(arguments or ())), context)


def tasks_limited_by(timer: Timer) -> Iterable[object]:
    """Return the tasks for which `asyncio.as_completed` has set a timer, or else the targets of the timer."""
    iterator: Any = timer.targets[0]
    return iterator._todo if timer.function.name.startswith("_AsCompletedIterator.") else timer.targets


# --- the self-check ---------------------------------------------------------------------------------------------------

_PROBE_S = 3_600
_PROBE_ITERATIONS = 6


@contextlib.asynccontextmanager
async def _hidden_timeout() -> AsyncGenerator[None]:
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(_PROBE_S))
        yield


async def _probe_steps(lock: asyncio.Lock, future: asyncio.Future[None]) -> AsyncGenerator[None]:
    with memoryview(b""):
        async with _hidden_timeout(), lock, asyncio.TaskGroup() as group:
            group.create_task(lock.acquire())
            gathered = asyncio.gather(asyncio.shield(future))
            gathered.add_done_callback(lambda _: gathered.exception())  # Otherwise, asyncio logs its cancellation.
            await asyncio.wait_for(gathered, 2 * _PROBE_S)
    yield


async def _probe(lock: asyncio.Lock, future: asyncio.Future[None]) -> None:
    await anext(_probe_steps(lock, future))


async def check() -> None:
    """Read a task whose state is known, and raise an exception if this module misreads it on the running loop."""
    loop, lock, context = asyncio.get_running_loop(), asyncio.Lock(), Context()
    future: asyncio.Future[None] = loop.create_future()
    task = asyncio.Task(_probe(lock, future), context=context)
    timer = loop.call_later(_PROBE_S, future.cancel, context=context)
    try:
        for _ in range(_PROBE_ITERATIONS):
            await asyncio.sleep(0)
        stack = Stack(task)
        timers = [*timers_of(loop, lambda _: True)]
        targets = [target for item in timers for target in item.targets]
        facts = {
            "the coroutines of a task": stack.is_complete and Function(__name__, "_probe_steps") in stack.functions,
            "what a task awaits": stack.awaited == [future],
            "context managers": [*map(type, stack.managers)] == [memoryview, asyncio.Lock],
            "timeouts": [round((item.when - loop.time()) / _PROBE_S) for item in stack.timeouts] == [1, 2],
            "task groups": [*stack.children.values()] == [1, 2] and Stack(next(iter(stack.children))).lock is lock,
            "the tasks that await a task": awaiters_of(next(iter(stack.children))) == [task],
            "timers": any(item.context is context and item.targets[0] is future for item in timers),
            "the timers of timeouts": {id(item.source) for item in stack.timeouts} <= {*map(id, targets)},
        }
    finally:
        timer.cancel()
        task.cancel()
        await asyncio.wait([task])
    if misread := [name for name, is_right in facts.items() if not is_right]:
        raise RuntimeError(f"cannot read {', '.join(misread)}")
