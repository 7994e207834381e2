"""Start each child process as a fresh interpreter, on macOS and Windows, where no fork server can run."""

import asyncio
import os
import threading
from functools import partial

from zhero._system.concurrency.blocking import in_thread
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.os import processes

from .launcher import ChildProcess, start_interpreter, working_directory
from .program import Program


class Spawner:
    """The component that starts the child processes of one pool. It has the methods of `Launcher`.

    Each child has a thread, which starts it and waits for its exit.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.interpreter = processes.find_interpreter()
        self._loop = loop
        self._directory = working_directory(os.sep)
        self._threads: list[threading.Thread] = []
        self._trees: set[processes.ProcessTree] = set()
        self._is_closed = False

    @property
    def is_warm(self) -> bool:
        """Whether a child is running."""
        return bool(self._trees)

    async def start_child(self, program: Program) -> ChildProcess:
        """Start a child process.

        Raises:
            OSError: No process can be started.
        """
        self._directory = working_directory(self._directory)
        started: asyncio.Future[ChildProcess] = self._loop.create_future()
        thread = threading.Thread(target=self._supervise, args=(program, started), name="zhero-child", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        try:
            return await asyncio.shield(started)
        except asyncio.CancelledError:
            started.add_done_callback(_discard)
            raise

    async def start_server(self, program: Program) -> None:
        """Do nothing, because each child imports the program itself."""

    def replace_server(self) -> None:
        """Do nothing, because a new child always imports the current code."""

    async def close(self) -> None:
        """Kill the children, and wait until they have exited."""
        self._is_closed = True
        for tree in self._trees.copy():
            tree.kill()
        if self._threads:
            await in_thread("zhero-children-end", partial(_join_all, self._threads))

    def _supervise(self, program: Program, started: asyncio.Future[ChildProcess]) -> None:
        try:
            connection, child_end = processes.socket_pair()
            try:
                tree = start_interpreter(self.interpreter, self._directory, "child", program, child_end)
            except BaseException:
                connection.close()
                raise
        except Exception as error:
            call_on_loop(self._loop, started.set_exception, error)
            return
        self._trees.add(tree)
        if self._is_closed:  # `close` has not seen this child
            tree.kill()
        exit_code: asyncio.Future[int] = asyncio.Future(loop=self._loop)
        call_on_loop(self._loop, started.set_result, ChildProcess(tree.pid, connection, exit_code, tree.kill))
        code = tree.wait()
        self._trees.remove(tree)
        call_on_loop(self._loop, exit_code.set_result, code)


def _discard(started: asyncio.Future[ChildProcess]) -> None:
    if started.exception() is None:
        started.result().discard()


def _join_all(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join()
