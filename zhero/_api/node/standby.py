"""The *standby* of a node that cannot be a member yet, and is a client until it can.

A node waits for a place on its host if it has `nodes_per_host`. A server's node also waits if a disk fault keeps it
from opening its journal, because a worker that fails to start takes the whole server down.

    no place --take--> member --begins to stop--> the place is free again

A member frees its place when it begins to stop, so that its successor starts while it finishes its jobs. Until
then, the calls of the clients wait. They never use the inbox, where the calls of other clients could overtake them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress

from zhero._model.schema.requests import Enqueue, Refusal, Refused
from zhero._runtime.client.repeats import NotSent
from zhero._runtime.client.router import NodeWait
from zhero._runtime.discovery.places import Places
from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._runtime.settings.process_kind import is_gunicorn
from zhero._runtime.settings.settings import GUNICORN_CALL_WAIT_MS, Settings
from zhero._runtime.storage.journal.data_dir import is_disk_fault
from zhero._system.concurrency.blocking import in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import DataDirInvalid, DataDirLocked, RuntimeDirInvalid, TaskNotFound

from ..client.channel import RemoteChannel
from ..client.session import TIMEOUT_S

PLACE_POLL_S = 0.2
"""The interval at which a node without a place tries to take one."""
CALLS_POLL_S = 0.05
"""The interval at which a stopping node checks whether its calls have finished."""
RETRY_S = 2.0
"""How long a node that has failed to become a member leaves the place to other processes."""
START_HINT = "`zhero run`, in a process whose `nodes_per_host` is not 0"

OpenMember = Callable[[AsyncExitStack], Awaitable[Driver]]


class Standby:
    """Lets a node use other members while it has no place, and makes it a member when it gets one.

    Args:
        node_channel: The channel of the node, which forwards its calls to `channel` until the node is a member.
        open_member: Starts the node's engine, and adds its cleanup to the given stack.
        waits_for_disk: Whether the node starts as a client if its disk is full or fails.
    """

    def __init__(
        self, settings: Settings, node_channel: NodeChannel, open_member: OpenMember, *, waits_for_disk: bool
    ) -> None:
        timeout_s = max(TIMEOUT_S, settings.accept_timeout)
        # The next member may start only after the graceful stop of the previous one.
        wait_s = settings.drain_timeout + timeout_s
        if is_gunicorn():
            wait_s = min(wait_s, GUNICORN_CALL_WAIT_MS / 1000)
        self._wait = NodeWait(
            timeout_s,
            wait_s,
            START_HINT,
            stays_connected=lambda: node_channel.driver is None,
            wait_for_newer_node=self._wait_for_newer_member,
        )
        self.channel = RemoteChannel(settings, self._wait)
        self._calls_for_newer_code = 0  # the enqueue calls that wait for a member with this process's code
        self._settings = settings
        self._node_channel = node_channel
        self._open_member = open_member
        self._places = Places(settings.as_cluster().local_discovery(), settings.nodes_per_host)
        self._waits_for_disk = waits_for_disk
        self._last_problem = ""

    async def open(self, stack: AsyncExitStack) -> Driver | None:
        """Return the node's driver if a place is free now, and otherwise make the node a client."""
        self._stack = stack
        stack.callback(self._places.release)
        try:
            if (driver := await self._try_to_join()) is not None:
                return driver
            LOG.info(
                "· node runs as a client node=%s nodes_per_host=%d", self._settings.name, self._settings.nodes_per_host
            )
        except (DataDirLocked, DataDirInvalid) as error:
            # A member of zhero 0.5.0 with a `data_dir` path has freed its place before its journal.
            is_in_use = isinstance(error, DataDirLocked) and self._settings.nodes_per_host is not None
            if not (is_in_use or (self._waits_for_disk and is_disk_fault(error))):
                raise
            self._report(error)
        self._node_channel.client = self.channel
        stack.push_async_callback(self._close_client)
        return None

    async def become_member(self, stop_requested: asyncio.Event) -> Driver | None:
        """Wait for a place, and return the node's driver. Return None if the node must stop first."""
        pause_s = None if self._settings.nodes_per_host == 0 else PLACE_POLL_S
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
                self._set_disk_fault("")
            except Exception as error:  # The application keeps running, so no caller could catch this.
                self._report(error)
                pause_s = RETRY_S

    async def finish_calls(self, remaining_s: Callable[[], float]) -> Driver | None:
        """Let the waiting enqueue calls of a stopping node finish, and take a place if they need one.

        Return the node's driver if it has become a member for that.
        """
        driver, calls = None, self.channel.enqueues  # Later calls must not postpone the stop again and again.
        while calls and remaining_s() > 0:
            await asyncio.sleep(CALLS_POLL_S)
            calls = [call for call in calls if not call.done()]
            # If the whole server is stopping, no other process will become the next member.
            if calls and self._node_channel.driver is None:
                try:
                    driver = await self._try_to_join()
                except Exception as error:
                    self._report(error)
        return driver

    def close_in_child(self) -> None:
        self._places.close_in_child()

    async def _try_to_join(self) -> Driver | None:
        if not self._places.take(may_use_spare=self._calls_for_newer_code > 0):
            return None
        async with AsyncExitStack() as attempt:
            attempt.callback(self._places.release)
            driver = await self._open_member(attempt)
            driver.before_leaving.append(self._places.release)
            if self._places.has_spare:
                waiting = asyncio.create_task(self._wait_for_regular_place())
                attempt.callback(lambda: waiting.get_loop().is_closed() or waiting.cancel())
            self._stack.push_async_exit(attempt.pop_all())
        self._set_disk_fault("")
        return driver

    async def _wait_for_regular_place(self) -> None:
        while self._places.has_spare:
            with suppress(RuntimeDirInvalid):  # The node's registration reports that.
                self._places.leave_spare()
            await asyncio.sleep(PLACE_POLL_S)

    def _report(self, error: Exception) -> None:
        self._set_disk_fault(str(error) if is_disk_fault(error) else "")
        problem, self._last_problem = self._last_problem, str(error)
        if problem != str(error):
            log = LOG.warning if isinstance(error, DataDirLocked) else LOG.error
            log(
                "! node stays a client, and tries again to become a member node=%s error=%s", self._settings.name, error
            )

    async def _close_client(self) -> None:
        self._node_channel.client = None
        self._wait.is_over = True
        await in_thread("zhero-end", self.channel.close)

    def _set_disk_fault(self, text: str) -> None:
        """Record whether the disk keeps this host's processes from becoming members. Calls then wait for none."""
        self._wait.disk_fault, self._wait.is_over = text, bool(text)

    async def _wait_for_newer_member(self, call: Enqueue, refused: Refused, waited_s: float) -> bool:
        """Return whether a refused call should be repeated, because a reload may bring a member with newer code."""
        if not self._may_need_newer_member(call, refused):
            return False
        if self._wait.disk_fault:  # This process would be that member, so the caller must learn of the disk.
            raise NotSent(self._wait.disk_fault)
        if waited_s >= self._wait.timeout_s or not self._settings.nodes_per_host:
            if refused.reason is Refusal.UNKNOWN_TASK:
                raise TaskNotFound(f"no member has the task {refused.detail!r}, {self._why_not_member}")
            return False
        self._calls_for_newer_code += 1
        try:
            await asyncio.sleep(PLACE_POLL_S)
        finally:
            self._calls_for_newer_code -= 1
        return True

    @property
    def _why_not_member(self) -> str:
        if self._settings.nodes_per_host == 0:
            return "and this process is only a client (nodes_per_host = 0): deploy the workers first"
        return "and this process could not join, because an earlier deploy has the spare place: finish that deploy"

    def _may_need_newer_member(self, call: Enqueue, refused: Refused) -> bool:
        if refused.reason is Refusal.UNKNOWN_TASK:
            return refused.detail in self.channel.tasks
        # This process has checked the arguments against its own definition.
        return refused.reason is Refusal.PARAMS_INVALID and bool(call.definition) and call.task in self.channel.tasks
