"""Shut down running nodes gracefully when the program ends, while their jobs can still use threads and pools.

At exit, Python calls `threading._shutdown`, which stops the pools of `concurrent.futures`. No public hook runs before
that call, so this module wraps the function. The program then exits in this order:

1. The threading exit hooks of other libraries run, and the main thread ends.
2. The program's non-daemon threads end, and its pools finish their work. Both may still enqueue jobs.
3. The nodes finish their jobs. The jobs can still start threads, and import and use `concurrent.futures`.
4. The pools shut down, and the `atexit` functions run.

The function is wrapped when the first node starts. If that is impossible or has no effect, an `atexit` function drains
the nodes, and logs a warning. A program without a running node exits exactly as it would without this module.
"""

import atexit
import functools
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from ..diagnostics.logger import LOG
from ..diagnostics.private_names import has_private_names, warn_of_change
from ..os.forks import call_in_forked_children
from .loaded_modules import loaded_module
from .reloader_exit import is_reloader_child

POLL_S = 0.02
POOL_START_MAX_S = 5.0
"""How long to wait for a thread pool to start its work. Work that a forked process has inherited never starts."""
_THREAD_POOLS, _PROCESS_POOLS = "concurrent.futures.thread", "concurrent.futures.process"
_BEFORE_ALL_FINALIZERS = 1_000
"""A priority that makes this module's exit hook run before those of `multiprocessing`, which use at most 20."""

_threading: Any = threading  # for its private names
_POOL_NAMES = {_THREAD_POOLS: ("_threads_queues", "_WorkItem", "_worker"), _PROCESS_POOLS: ("_threads_wakeups",)}
_WITHOUT_POOLS = "jobs that finish at the program's exit cannot use threads and pools"


class RunningNode(Protocol):
    """The methods of `Lifecycle` that this module calls."""

    def begin_exit(self) -> None: ...

    def finish_exit(self) -> None: ...

    def after_fork(self) -> None: ...


_nodes: set[RunningNode] = set()
_finalizer_pid = 0


def register(node: RunningNode) -> None:
    """Make a running node shut down gracefully when the program exits, and call `after_fork` in forked children."""
    global _finalizer_pid
    _nodes.add(node)
    _watch_exit()
    process = loaded_module("multiprocessing.process")
    if process is not None and process.parent_process() is not None and _finalizer_pid != os.getpid():
        from multiprocessing.util import Finalize

        _finalizer_pid = os.getpid()
        # A `multiprocessing` child closes its queues and pools before it calls `threading._shutdown`. Stopping the
        # nodes in `_shutdown` would be too late for jobs that use them.
        Finalize(None, _before_multiprocessing_exit, exitpriority=_BEFORE_ALL_FINALIZERS)


@functools.cache
def _watch_exit() -> None:
    call_in_forked_children(_after_fork)
    # `atexit` alone would run too late. In a `multiprocessing` child, such as a granian worker, it would not run at
    # all: the child calls `threading._shutdown` and then `os._exit`.
    atexit.register(_stop_remaining_nodes)
    if has_private_names(threading, "_shutdown", "_threading_atexits", "_SHUTTING_DOWN", otherwise=_WITHOUT_POOLS):
        _threading._shutdown = functools.partial(_shutdown, _threading._shutdown)


def _stop_remaining_nodes() -> None:
    """Stop the nodes that a thread has started during the exit, or all nodes if Python has not called `_shutdown`."""
    if _nodes:
        LOG.warning("! a node is still running after the program's threads have ended, so %s", _WITHOUT_POOLS)
        stop_nodes()


def unregister(node: RunningNode) -> None:
    _nodes.discard(node)


def has_nodes() -> bool:
    """Return whether a node of this process has not stopped yet."""
    return bool(_nodes)


def abandon_pool_threads() -> None:
    """Let the program exit without waiting for the daemon threads of thread pools, such as those that jobs start."""
    workers = _pool_threads(_THREAD_POOLS, "_threads_queues")
    for thread in threading.enumerate():
        if thread.daemon:
            workers.pop(thread, None)


def _after_fork() -> None:
    for node in list(_nodes):
        node.after_fork()
    _nodes.clear()


def _before_multiprocessing_exit() -> None:
    """In a `multiprocessing` child process, shut down the nodes before the process closes its queues and pools."""
    # Other threads may wait for the main thread to end, so they cannot be joined here. `_shutdown` drains after them.
    if _nodes and all(_is_pool_thread(thread) for thread in _program_threads()):
        _drain()


def _shutdown(python_shutdown: Callable[[], None]) -> None:
    """Replace Python's `threading._shutdown`, to keep thread and process pools usable until all nodes have stopped."""
    if not _nodes:
        python_shutdown()
        return
    if is_reloader_child() and threading.current_thread() is threading.main_thread():
        # After Ctrl-C, the reloader also sends SIGTERM (see `reloader_exit`), whose handler would abort the shutdown.
        signal.signal(signal.SIGTERM, _ignore_signal)
    hooks: list[Callable[[], None]] = _threading._threading_atexits
    postponed = [hook for hook in hooks if _is_pool_hook(hook)]
    if _THREAD_POOLS in sys.modules and not postponed:
        warn_of_change(_THREAD_POOLS, _WITHOUT_POOLS)

    def postpone() -> None:
        # The first import of a pool module registers a hook, which Python refuses while this flag is set.
        _threading._SHUTTING_DOWN = False
        _threading._threading_atexits = postponed
        # Not a daemon, so Python waits for it. The main thread must end first: other threads may be waiting for that.
        threading.Thread(target=_drain_and_run, args=(postponed,), name="zhero-exit", daemon=False).start()

    # Python runs the hooks in reverse order.
    _threading._threading_atexits = [postpone, *(hook for hook in hooks if hook not in postponed)]
    python_shutdown()


def _ignore_signal(number: int, frame: object) -> None:
    """Do nothing. Unlike `SIG_IGN`, this handler is not inherited by the programs that jobs start."""


def _is_pool_hook(hook: Any) -> bool:
    """Return whether `hook` is the exit hook that stops the pools of `concurrent.futures`."""
    wrapped = [cell.cell_contents for cell in getattr(hook, "__closure__", None) or ()]
    return any(getattr(function, "__module__", None) in (_THREAD_POOLS, _PROCESS_POOLS) for function in wrapped)


def _drain_and_run(hooks: list[Callable[[], None]]) -> None:
    try:
        _drain()
    finally:
        _threading._SHUTTING_DOWN = True
        while hooks:
            hooks.pop()()


def _drain() -> None:
    while _can_recognize_pools() and (busy := _busy_threads()):
        for thread in busy:
            while thread.is_alive() and not _is_idle_pool_thread(thread):
                time.sleep(POLL_S)
        # Jobs may keep giving work to the program's pools, so do not wait for all of them to be idle at once.
        if all(map(_is_pool_thread, [*busy, *_program_threads()])):
            break
    stop_nodes()


def _can_recognize_pools() -> bool:
    """Return whether the threads of pools can be told from others. Waiting for an idle one would never end."""
    consequence = "nodes stop at the program's exit without waiting for its threads"
    modules = {sys.modules[name]: names for name, names in _POOL_NAMES.items() if name in sys.modules}
    return all(has_private_names(module, *names, otherwise=consequence) for module, names in modules.items())


def stop_nodes() -> None:
    """Shut all running nodes down gracefully, and block until they have stopped."""
    nodes = list(_nodes)
    for node in nodes:  # all at once: the server's time limit is for the process
        node.begin_exit()
    for node in nodes:
        node.finish_exit()


def _busy_threads() -> list[threading.Thread]:
    """Return the program's threads that may still enqueue jobs."""
    # A pool thread looks idle between receiving a work item and starting it. `submit` passes the item directly to a
    # waiting thread, so the pool's queue is empty even before that thread wakes up.
    futures = _thread_pool_futures()
    deadline = time.monotonic() + POOL_START_MAX_S
    while not all(future.running() or future.done() for future in futures) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return [thread for thread in _program_threads() if not _is_idle_pool_thread(thread)]


def _thread_pool_futures() -> list[Any]:
    """Return the futures of the work items that thread pools hold now."""
    if _THREAD_POOLS not in sys.modules or not any(map(_is_pool_thread, _program_threads())):
        return []
    item_type = sys.modules[_THREAD_POOLS]._WorkItem
    # A pool does not record the items that have left its queue, so only the garbage collector can find them.
    return [item.future for item in gc.get_referrers(item_type) if type(item) is item_type and hasattr(item, "future")]


def _program_threads() -> list[threading.Thread]:
    excluded = (threading.current_thread(), threading.main_thread())
    return [thread for thread in threading.enumerate() if not thread.daemon and thread not in excluded]


def _pool_threads(module: str, registry: str) -> Any:
    return getattr(sys.modules.get(module), registry, {})


def _is_pool_thread(thread: threading.Thread) -> bool:
    """Return whether the thread belongs to a `concurrent.futures` pool, and so ends only in that module's exit hook."""
    workers = _pool_threads(_THREAD_POOLS, "_threads_queues")
    return thread in workers or thread in _pool_threads(_PROCESS_POOLS, "_threads_wakeups")


def _is_idle_pool_thread(thread: Any) -> bool:
    if thread in _pool_threads(_PROCESS_POOLS, "_threads_wakeups"):
        return not thread.pending_work_items
    queue = _pool_threads(_THREAD_POOLS, "_threads_queues").get(thread)
    if queue is None or not queue.empty():
        return False
    frame = sys._current_frames().get(thread.ident)  # pyright: ignore[reportPrivateUsage]
    return frame is None or (frame.f_code.co_name == "_worker" and frame.f_globals["__name__"] == _THREAD_POOLS)
