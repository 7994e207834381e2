"""The entry point of the fork server and its child processes, and the node as the code in a child process sees it.

`docs/guides/child-processes.md` has the rules for tasks with `executor="process"`, and `runtime/execution/children/`
implements them.
"""

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from zhero._deferred import import_definitions
from zhero._model.schema.requests import Answer, Call
from zhero._runtime.channel import Channel, set_parent_node
from zhero._runtime.executor.children import fork_server
from zhero._runtime.executor.children.carried import found_variables
from zhero._runtime.executor.children.link import Link
from zhero._runtime.executor.children.program import Program
from zhero._system.os.forks import call_in_forked_children

from ..hub import Hub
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
    import_definitions()  # A job may first use one of these names after a deploy has replaced the files.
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
