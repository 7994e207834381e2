"""The *standby* of a node with `nodes_per_host`: the node is a client until a place on its host is free.

    no place --take--> member --begins to stop--> the place is free again

A member frees its place when it begins to stop, so that its successor starts while it finishes its jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress

from ..cluster.places import Places
from ..concurrency.blocking import in_thread, running_loop
from ..core.schema.requests import Answer, Enqueue, Refusal, Refused
from ..diagnostics.logger import LOG
from ..errors import DataDirLocked, RuntimeDirInvalid, TaskNotFound
from ..runtime.driver import Driver
from ..runtime.node_channel import NodeChannel
from ..settings.resolve import Settings
from .producer import ProducerChannel
from .session import TIMEOUT_S, Session, new_session

PLACE_POLL_S = 0.2
"""The interval at which a node without a place tries to take one."""
RETRY_S = 2.0
"""How long a node that has failed to become a member leaves the place to other processes."""
START_HINT = "`zhero run`, in a process whose `nodes_per_host` is not 0"

OpenMember = Callable[[AsyncExitStack], Awaitable[Driver]]


class Standby:
    """Lets a node use other members while it has no place, and makes it a member when it gets one.

    Args:
        node_channel: The channel of the node, which forwards its calls to `channel` until the node is a member.
        open_member: Starts the node's engine, and adds its cleanup to the given stack.
    """

    def __init__(self, settings: Settings, node_channel: NodeChannel, open_member: OpenMember) -> None:
        assert settings.nodes_per_host is not None
        self.channel = _StandbyChannel(settings, lambda: node_channel.driver is None)
        self._settings = settings
        self._node_channel = node_channel
        self._open_member = open_member
        self._places = Places(settings.as_cluster().local_discovery(), settings.nodes_per_host)
        self._last_problem = ""

    async def open(self, stack: AsyncExitStack) -> Driver | None:
        """Return the node's driver if a place is free now, and otherwise make the node a client."""
        self._stack = stack
        stack.callback(self._places.release)
        # With a fixed `data_dir`, the previous member has freed its place but still has the journal.
        with suppress(DataDirLocked):
            if (driver := await self._try_to_join()) is not None:
                return driver
        self._node_channel.client = self.channel
        stack.push_async_callback(self._close_client)
        LOG.info(
            "· node runs as a client node=%s nodes_per_host=%d", self._settings.name, self._settings.nodes_per_host
        )
        return None

    async def become_member(self, stop_requested: asyncio.Event) -> Driver | None:
        """Wait for a place, and return the node's driver. Return None if the node must stop first."""
        pause_s = PLACE_POLL_S if self._settings.nodes_per_host else None
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await stop_requested.wait()
            if stop_requested.is_set():
                return None
            try:
                if (driver := await self._try_to_join()) is not None:
                    return driver
                pause_s = PLACE_POLL_S
            except Exception as error:  # The application keeps running, so no caller could catch this.
                self._report(error)
                pause_s = RETRY_S

    def close_in_child(self) -> None:
        self._places.close_in_child()

    async def _try_to_join(self) -> Driver | None:
        if not self._places.take(may_use_spare=self.channel.calls_for_newer_code > 0):
            return None
        async with AsyncExitStack() as attempt:
            attempt.callback(self._places.release)
            driver = await self._open_member(attempt)
            driver.before_leaving.append(self._places.release)
            if self._places.has_spare:
                waiting = asyncio.create_task(self._wait_for_regular_place())
                attempt.callback(lambda: waiting.get_loop().is_closed() or waiting.cancel())
            self._stack.push_async_exit(attempt.pop_all())
        return driver

    async def _wait_for_regular_place(self) -> None:
        while self._places.has_spare:
            with suppress(RuntimeDirInvalid):  # The node's registration reports that.
                self._places.leave_spare()
            await asyncio.sleep(PLACE_POLL_S)

    def _report(self, error: Exception) -> None:
        problem, self._last_problem = self._last_problem, str(error)
        if problem != str(error):
            log = LOG.warning if isinstance(error, DataDirLocked) else LOG.error
            log(
                "! node stays a client, and tries again to become a member node=%s error=%s", self._settings.name, error
            )

    async def _close_client(self) -> None:
        self._node_channel.client = None
        await in_thread("zhero-end", self.channel.close)


class _StandbyChannel(ProducerChannel):
    """The channel through which a node without a place reaches a member.

    Args:
        is_needed: Returns whether the node is still a client. Until then, the connection stays open.

    Attributes:
        calls_for_newer_code: The number of enqueue calls that wait for a member with this process's code.
    """

    def __init__(self, settings: Settings, is_needed: Callable[[], bool]) -> None:
        super().__init__(settings, START_HINT)
        self.calls_for_newer_code = 0
        self._is_needed = is_needed
        self._timeout_s = max(TIMEOUT_S, settings.accept_timeout)
        self._node_wait_s = self._timeout_s  # The members may be restarting together with this process.

    def _new_session(self) -> Session:
        return new_session(self._settings, self._timeout_s, self._is_needed)

    def check_enqueue(self, call: Enqueue) -> None:
        if running_loop() is None:  # A member does not block an event loop for this check either.
            super().check_enqueue(call)

    async def _enqueue(self, session: Session, call: Enqueue, called_at_ns: int) -> Answer:
        """Enqueue jobs. During a reload, wait for a member with the code that this process already has."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + (self._timeout_s if self._settings.nodes_per_host else 0.0)
        while True:
            answer = await super()._enqueue(session, call, called_at_ns)
            if type(answer) is not Refused or not self._may_need_newer_member(call, answer):
                return answer
            if loop.time() >= until_s:
                if answer.reason is Refusal.UNKNOWN_TASK:
                    raise TaskNotFound(f"no member has the task {answer.detail!r}, {self._why_not_member}")
                return answer
            self.calls_for_newer_code += 1
            try:
                await asyncio.sleep(PLACE_POLL_S)
            finally:
                self.calls_for_newer_code -= 1

    @property
    def _why_not_member(self) -> str:
        if self._settings.nodes_per_host == 0:
            return "and this process is only a client (nodes_per_host = 0): deploy the workers first"
        return "and this process could not join, because an earlier deploy has the spare place: finish that deploy"

    def _may_need_newer_member(self, call: Enqueue, refused: Refused) -> bool:
        if refused.reason is Refusal.UNKNOWN_TASK:
            return refused.detail in self.tasks
        # This process has checked the arguments against its own definition.
        return refused.reason is Refusal.PARAMS_INVALID and bool(call.definition) and call.task in self.tasks
