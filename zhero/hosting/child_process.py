"""The entry point of the fork server and its child processes, and the node as the code in a child process sees it.

These rules apply to tasks with `executor="process"`. `runtime/execution/children/` implements them.

When a job starts:
    A job starts when its child has imported the task and run the `on_child_start` functions. Until then, it occupies a
    worker slot and can expire, but its `timeout` has not begun. The run fails with `ChildStartTimeout` if the child is
    not ready after 5 minutes, and with `JobCrashed` if a new child dies.

    If the node begins to stop during this wait, the rules of `Node.stop` decide whether the job may still start.
    Otherwise the job returns to the queue. That is also safe for an at-most-once job, because its code has not run.

    A node has up to one child for each slot, but only one for each core while the jobs are CPU-bound and take less than
    0.1 seconds. A container's CPU quota, rounded up, limits the number of cores.

The life cycle of a child:
    - At its start, a child gets an index and an event loop, imports the task, and runs the `on_child_start` functions.
    - All `async def` jobs run on that loop, so they can keep connections. An asyncio task that a job leaves behind
      continues during later `async def` jobs.
    - At its shutdown, a child runs its `atexit` functions, cancels the remaining asyncio tasks, and flushes its log
      handlers. It has 5 seconds for that.

    A child shuts down when it is recycled and when its node stops. A child whose job was interrupted only flushes its
    log handlers, and is then killed. Register exit functions in a job or an `on_child_start` function: a forked child
    does not run those of the imports, because they would clean up what other children still use. When the node stops,
    exit functions can no longer enqueue jobs through it.

    `zhero.child_index()` returns the index, for example to choose a GPU. A new child gets the lowest free index, from
    0, and starts only after the previous child with that index has exited. The index is below the number of slots,
    unless jobs wait for other jobs.

Recycling:
    zhero replaces a child only between jobs, so recycling never fails a job. A child exits after `jobs_per_child` jobs
    of one task, when it exceeds `child_memory` after a job, after 60 idle seconds, and when the node's tasks are
    reloaded.

    `child_memory` does not limit what one job can allocate. It counts the imported program, so too low a value gives
    every job a new child. It does not count subprocesses.

    Subprocesses end with their child, even after a crash, unless the node and its fork server are killed at the same
    moment. To start a process that outlives the child, pass `start_new_session=True` to `subprocess.Popen`, or on
    Windows `creationflags=subprocess.CREATE_BREAKAWAY_FROM_JOB`.

What a job can do:
    A job can enqueue, wait for results, save checkpoints and report progress as in a thread. `zhero.current().node` is
    `None`, but a module-level `Node` object forwards calls to the parent. A process that the job forks, such as a
    `multiprocessing` worker, needs a `zhero.Client` to enqueue jobs.

    The child has the node's standard output and error. Its log records go to the node's handlers, with the node's
    levels, and values in `extra` arrive as numbers or strings. If a module adds handlers to a logger on import, the
    child writes to those itself, and each line still appears once. The exception is a file that the node rotates with
    one of Python's rotating handlers: the child formats those lines, and the node writes them. A child that crashes
    loses the lines in its buffers.

Tasks that are created at run time:
    A child cannot import a task that a function has created. Give such a task a `factory`: a top-level function that
    returns the task for a name. For example, `make_converter(name)` decorates an inner function with
    `@zhero.task(name=name, executor="process", factory=make_converter)`, and returns it.

The fork server:
    On Linux, the first process job on a node starts a *fork server*: a fresh interpreter that imports the tasks once
    and then forks the children. Only that job waits for the imports. Children start in milliseconds and share their
    memory. They inherit no threads or connections from the node, but they do share values that were computed on import,
    such as a random id. A `node.start()` at the top level of an imported module is skipped. If the fork server is
    killed, its running jobs fail with `JobCrashed`.

    Process jobs go to the nodes that already have a fork server while those have free slots, and otherwise to the next
    node in turn. A cluster with few such jobs therefore usually keeps only one fork server.

    macOS and Windows have no fork server. Each child imports the program itself there, which is slower. On Linux, this
    happens if the import fails or takes more than two minutes, and also if the import starts a thread, or leaves a
    socket or a file open, other than a log file in append mode. Move such code into an `on_child_start` function.

Frameworks:
    - Django: If the node's process has set up Django, the child does so with the same settings module and database
      names, before it imports tasks. Obsolete database connections are closed before and after each job.
    - Flask: With the extension, each job runs in an application context. The child imports the module that created the
      application. If a server or a test called a factory, the child calls it with the latest arguments, which must be
      plain data.

    If this setup fails, zhero logs a warning and runs the jobs without it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from ..channel import Channel, set_parent_node
from ..core.schema.requests import Answer, Call
from ..hub import Hub
from ..runtime.execution.children import fork_server
from ..runtime.execution.children.carried import found_variables
from ..runtime.execution.children.link import Link
from ..runtime.execution.children.program import Program
from ..system.forks import call_in_forked_children
from ..tasks.job_context import InheritedContext
from ..tasks.middleware import Carry, Middleware
from ..tasks.running_nodes import running_nodes


class ParentNode(Hub):
    """A proxy in a child process for the node that has started the child. `name` is the node's name."""

    def __init__(self, link: Link, program: Program) -> None:
        self.name = program.node_name
        self._payload_max_bytes = program.payload_max_bytes
        self._own_channel = _ParentChannel(link)
        self._relay = link.relay
        self._inherited = (InheritedContext(),) if program.context.inherits_headers else ()

    @property
    def _enqueue_middleware(self) -> tuple[Middleware, ...]:  # type: ignore[override]  # pyright: ignore[reportIncompatibleVariableOverride]
        return (*self._inherited, *map(Carry, found_variables.values()))

    @property
    def _channel(self) -> Channel:
        return self._own_channel


class _ParentChannel(Channel):
    """The channel to the parent's node, which frees the job's worker slot while the child waits for a result."""

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._link = link

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        return self._link.call(call)

    @asynccontextmanager
    async def waiting(self) -> AsyncGenerator[None]:
        """Return an async context manager that, if a wait times out, continues only when the job has a slot again."""
        try:
            yield
        except TimeoutError:
            for resumed in self._link.abandoned_waits():
                await asyncio.shield(asyncio.wrap_future(resumed))
            raise

    @contextmanager
    def waiting_sync(self) -> Generator[None]:
        """Return a context manager that, if a wait times out, continues only when the job has a slot again."""
        try:
            yield
        except TimeoutError:
            concurrent.futures.wait(self._link.abandoned_waits())
            raise


def main() -> None:
    """Run the fork server or a child process."""
    fork_server.main(_connect)


def fork_server_from(node: Any) -> None:
    """Give a node that has not started a fork server that inherits the state of this process."""
    node._forked_server = fork_server.fork_from_node(node._describe_program(), _connect)


def _connect(link: Link, program: Program) -> None:
    node = ParentNode(link, program)
    set_parent_node(node)
    running_nodes.append(node)

    def disconnect() -> None:
        set_parent_node(None)
        if node in running_nodes:
            running_nodes.remove(node)

    call_in_forked_children(disconnect)  # a process that a job forks does not have the connection
