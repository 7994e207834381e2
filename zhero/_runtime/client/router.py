"""The *router* of a process that is not a member: it finds a node for each call, and repeats the call if that fails.

The router uses one node at a time (see `link.py`). If that node stops or no longer replies, the router searches for
another (see `search.py`). Calls that the old node refused or never received are sent to the new node. A call that the
old node might have executed is sent again only if that is safe (see `repeats.py`), and otherwise raises `NotReached`.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import zmq

from zhero._core.calls import unanswered
from zhero._model.schema.exports import BeginExport
from zhero._model.schema.ids import new_call_id
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    Call,
    Enqueue,
    Refusal,
    Refused,
)
from zhero._system.errors import NotReached, NotRunning
from zhero._system.lazy_dataclass import dataclass

from ..discovery.identity import new_id
from ..executor.main_module import refuse_while_imported
from ..settings.settings import Settings
from .batches import Batches
from .candidates import Candidate, candidate_for, local_candidates, process_of
from .link import NodeLink
from .repeats import NotSent, as_repeated, can_retry_on_other_node, is_long, unanswered_error
from .search import ZHERO_RUN, GreetedNode, NodeFinder

LONG_CALL_RECONNECT_S = 30.0
"""How long the client tries to reconnect, if it loses its node while it waits for a job to finish.

The value is long enough for a node to restart. If the client's `timeout` is longer, that timeout applies instead.
"""
SEARCH_PAUSE_S = 0.2
"""The delay before the client searches for a node again."""
_LEAVING_MAX_COUNT = 64
"""The maximum number of stopping nodes that a client avoids. The oldest is forgotten first."""
_MOVE_TIMEOUT_S = 1.0


async def _never(call: Enqueue, refused: Refused, waited_s: float) -> bool:
    return False


@dataclass(slots=True)
class NodeWait:
    """How long the calls of a process wait for a node.

    Attributes:
        timeout_s: The time limit for one search for a node, for its replies, and for replacing a node that has failed.
        next_node_s: How long a call waits for a node to start, if that is longer.
        start_hint: How the user starts a node, for error messages.
        stays_connected: Returns whether an idle connection must stay open.
        wait_for_newer_node: Receives a refused call and its age. Waits a little and returns True if the call should
            be repeated, because a node with newer code may accept it.
        is_over: Set by any thread to end all waits, because the process is stopping or no node can start.
        disk_fault: The error of the disk, if that keeps the nodes of this host from starting.
    """

    timeout_s: float
    next_node_s: float = 0.0
    start_hint: str = ZHERO_RUN
    stays_connected: Callable[[], bool] = lambda: False
    wait_for_newer_node: Callable[[Enqueue, Refused, float], Coroutine[Any, Any, bool]] = _never
    is_over: bool = False
    disk_fault: str = ""


def now_s() -> float:
    """Return the time that the deadlines of a router refer to."""
    return asyncio.get_running_loop().time()


class Router:
    """Sends calls to one node of a cluster at a time. It connects at its first use, and belongs to that event loop.

    Args:
        has_fallback: Returns whether a call goes to the inbox instead of waiting for a node.

    Attributes:
        link: The link to the current node, which may have failed since, or None until a node has been found.
        enqueues_count: The number of unfinished enqueue calls.
    """

    def __init__(self, settings: Settings, wait: NodeWait, has_fallback: Callable[[Enqueue], bool]) -> None:
        self.link: NodeLink | None = None
        self.enqueues_count = 0
        self._settings, self._wait, self._has_fallback = settings, wait, has_fallback
        self._batches = Batches(self._deliver)
        self._has_no_enqueues = asyncio.Event()
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        self._retired_links: list[NodeLink] = []
        # nodes that refused a call because they are stopping
        self._leaving_nodes: deque[Incarnation] = deque(maxlen=_LEAVING_MAX_COUNT)
        self._search: asyncio.Task[None] | None = None
        self._search_problem = ""
        self._exporting: NodeLink | None = None
        self._unreachable: tuple[bytes, int] | None = None  # A client may reach only some members, as through a tunnel.
        self._is_closed = False

    async def close(self) -> None:
        """Fail the unfinished calls, and close the connections."""
        self._is_closed = True
        for link in filter(None, (self.link, *self._retired_links)):
            link.close()
        if self._search is not None and self._search.cancel():
            await asyncio.wait([self._search])  # term() would block on the socket of the search
        if self._context is not None:
            self._context.term()

    # --- sending calls ------------------------------------------------------------------------------------------------

    async def ask(self, call: Call, *, may_merge: bool = True) -> Answer:
        """Send a call to a node, and return the answer.

        Raises:
            NotSent: No node has received the call.
            NotReached: A node may have received the call, and has not replied.
        """
        # While one enqueue waits for its reply, consecutive compatible enqueues are merged into one call.
        may_merge = may_merge and self.link is not None and self.link.enqueues_count > 0
        is_enqueue = type(call) is Enqueue
        self.enqueues_count += is_enqueue
        try:
            answer = await self._batches.ask(call, may_merge=may_merge)
        finally:
            self.enqueues_count -= is_enqueue
            if not self.enqueues_count:
                self._has_no_enqueues.set()
        if type(call) is BeginExport:  # The export's further calls belong to this node.
            self._exporting = self.link
        return answer

    async def ask_alone(self, call: Enqueue, until_s: float) -> Answer:
        """Send a call once the earlier enqueue calls have ended, and wait until `until_s` for a node that takes it."""
        await self.wait_for_enqueues()
        await self._wait_for_probes()
        link = self.link
        answer = await self._deliver(call, until_s)
        if type(answer) is Accepted and link is not None:  # If it is still in use, it was only silent for a while.
            link.is_suspect = False
        return answer

    async def wait_for_enqueues(self) -> None:
        """Wait until every enqueue call has a reply or has reached its own time limit."""
        while self.enqueues_count:
            self._has_no_enqueues.clear()
            await self._has_no_enqueues.wait()

    async def _deliver(self, call: Call, until_s: float | None = None) -> Answer:
        """Find a node and send it the call. Repeat that while the node fails or is stopping, if that is safe.

        Args:
            until_s: When to stop looking for a node. By default, that depends on the call and its first failure.
        """
        if self.link is None:
            await self.connect(until_s)
        if type(call) is Enqueue and call.keyed:
            call = replace(call, call_id=call.called_at_ms or new_call_id(self._incarnation.node, time.monotonic_ns()))
        called_at_s, may_have_run = now_s(), False
        failed_at_s: float | None = None
        refused_by: NodeLink | None = None  # the last node that was asked, if it is stopping
        answer: Answer | None = None
        while True:
            link = self._current_link()
            if refused_by is not None or not self._may_send_at_once(call, link):
                deadline_s = until_s or self._deadline_s(call, failed_at_s or now_s())
                try:
                    link = await self._find(deadline_s, avoided=refused_by, needs_serving=self._goes_to_inbox(call))
                except NotSent as error:
                    if refused_by and answer and type(call) is not Enqueue:
                        return answer
                    # For the caller of an enqueue, a cluster that is stopping is one that it cannot reach.
                    reason = answer.detail if refused_by and isinstance(answer, Refused) else str(error)
                    raise unanswered_error(reason, may_have_run=may_have_run) from None
            try:
                answer = await link.ask(call)
            except NotReached as error:
                link.is_suspect, refused_by = True, None
                if not isinstance(error, NotSent):
                    if not can_retry_on_other_node(call, has_exited=link.has_exited):
                        if type(call) is Enqueue and (ending := await self._repeat_enqueue(call, link, called_at_s)):
                            return ending
                        raise
                    may_have_run = True
                    call = as_repeated(call, now_s() - called_at_s, may_still_run=not link.has_exited)
                if failed_at_s is not None and now_s() >= (until_s or self._deadline_s(call, failed_at_s)):
                    raise unanswered_error(str(error), may_have_run=may_have_run) from None
            else:
                if not (isinstance(answer, Refused) and answer.reason is Refusal.LEAVING):
                    return answer
                refused_by = link
                if link.peer not in self._leaving_nodes:
                    self._leaving_nodes.append(link.peer)
            failed_at_s = failed_at_s or now_s()

    def _may_send_at_once(self, call: Call, link: NodeLink) -> bool:
        # A stopping node is about to refuse the enqueues in flight. In a search, this one would be ahead of them.
        return link.is_serving or (
            type(call) is Enqueue
            and link.enqueues_count > 0
            and link.peer in self._leaving_nodes
            and not link.has_exited
        )

    def _goes_to_inbox(self, call: Call) -> bool:
        # A repeatable call keeps waiting, because the router also repeats such a call if its outcome is unknown.
        return type(call) is Enqueue and not unanswered.is_repeatable(call) and self._has_fallback(call)

    def _deadline_s(self, call: Call, failed_at_s: float) -> float:
        """Return the deadline for finding another node that can handle `call`, which first failed at `failed_at_s`."""
        if self._goes_to_inbox(call):
            return failed_at_s
        until_s = failed_at_s + max(self._wait.timeout_s, self._wait.next_node_s)
        # A job may run for longer than several nodes live. So for a call that waits for a job, each reply from any node
        # extends the deadline.
        if is_long(call):
            wait_s = max(self._wait.timeout_s, LONG_CALL_RECONNECT_S)
            return max(until_s, max(failed_at_s, self._current_link().last_reply_at_s) + wait_s)
        return until_s

    async def _repeat_enqueue(self, call: Enqueue, failed: NodeLink, called_at_s: float) -> Answer | None:
        """Finish an enqueue call that a node has received and not answered. Return None if its outcome is unknown."""
        # The first node may be blocked for longer than a caller expects to wait.
        until_s = max(called_at_s + self._settings.accept_timeout, now_s()) + self._wait.timeout_s
        lookup = unanswered.lookup_for(call, failed.peer)
        with suppress(NotReached, TimeoutError):
            async with asyncio.timeout_at(max(until_s, self._deadline_s(lookup, now_s()))):
                found = await self._deliver(lookup)
            step = unanswered.after_lookup(call, found, int((now_s() - called_at_s) * 1000))
            if isinstance(step, Enqueue):
                return unanswered.correct_refusal(call, await self._deliver(step))
            return step
        return None

    # --- finding a node -----------------------------------------------------------------------------------------------

    @property
    def has_serving_node(self) -> bool:
        return self.link is not None and self.link.is_serving

    @property
    def is_changing_node(self) -> bool:
        """Whether calls may be waiting for another node. A call that is sent now could overtake them."""
        return self.link is None or not self.link.is_serving or bool(self.link.probes) or self._search is not None

    async def connect(self, until_s: float | None = None) -> NodeLink:
        """Return the current link, or find the first node. Raise `NotSent` at `until_s`, or after `next_node_s`."""
        return self.link or await self._find(until_s or now_s() + self._wait.next_node_s)

    async def find_serving_node(self, wait_s: float) -> None:
        """Make sure that the current node is not stopping, silent or gone. Raise `NotSent` after `wait_s`."""
        await self._wait_for_probes()
        if not self.has_serving_node:
            await self._find(now_s() + wait_s, needs_serving=True)

    async def _wait_for_probes(self) -> None:
        # The outcome of a call on a connection that has just been lost would be unknown.
        if self.link is not None and self.link.probes:
            await asyncio.wait(self.link.probes)

    async def _find(self, until_s: float, *, avoided: NodeLink | None = None, needs_serving: bool = False) -> NodeLink:
        """Return a link for a call. Search at least once, and then until the deadline. A suspect is the last resort.

        Args:
            avoided: The link whose node has refused the call.
            needs_serving: Whether a suspect node is of no use.

        Raises:
            NotSent: No such node has replied.
        """
        pause_s = 0.0
        while True:
            if self.link is avoided or not self.has_serving_node:
                await self._search_with(partial(self._replace_link, pause_s))
            self._require_open()
            link, pause_s = self.link, SEARCH_PAUSE_S
            if link and link is not avoided and (link.is_serving or not (link.has_exited or needs_serving)):
                return link
            if now_s() < until_s and not self._wait.is_over:
                continue
            if link is None:
                raise NotSent(self._search_problem)
            state = "gone" if link.has_exited else "stopping or silent"
            raise NotSent(f"node {link.name} is {state}, and no other node answers")

    async def _search_with(self, start: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a search for another node unless one is running, and wait until the search has ended."""
        self._require_open()
        # Concurrent callers wait for one task, which wakes them up in the order in which they began to wait.
        if self._search is None:
            loop = asyncio.get_running_loop()
            self._search = loop.create_task(start())
            # The callers wake up one loop iteration after the callbacks. Until then, a new caller must not start the
            # next search, or it would be ahead of them.
            self._search.add_done_callback(lambda _: loop.call_soon(self._forget_search))
        search = self._search
        await asyncio.wait([search])
        if not search.cancelled():
            search.result()

    def _forget_search(self) -> None:
        self._search = None

    async def _replace_link(self, pause_s: float) -> None:
        """Try once to connect to a node other than the current one."""
        await asyncio.sleep(pause_s)
        if (old := self.link) is None:
            self._renew_identity()
            excluded = []
        else:  # Do not exclude stopping nodes if the old node is dead: a stopping node can still return results.
            excluded = [old.peer] if old.has_exited else [old.peer, *self._leaving_nodes]
        try:
            self._use(await self._finder.find(excluded, self._wait.timeout_s))
        except NotReached as error:
            self._search_problem = str(error)

    def _renew_identity(self) -> None:
        # A node that has missed a handshake might not reply on a second connection of the same client.
        refuse_while_imported()
        self._cluster = self._settings.as_cluster()
        self._incarnation = Incarnation(new_id(self._cluster.id_prefix), time.time_ns() // 1_000_000, 0)
        self._context = self._context or zmq.Context()
        self._finder = NodeFinder(self._settings, self._context, self._incarnation, self._wait.start_hint)

    def _use(self, greeted: GreetedNode) -> None:
        """Send all further calls to this node, and also the calls that wait for a job to finish."""
        old, self.link = self.link, NodeLink(greeted, self._wait.timeout_s, self._settings.accept_timeout)
        if old is not None:
            old.retire()
            self._retired_links = [link for link in (*self._retired_links, old) if not link.is_closed]

    def _current_link(self) -> NodeLink:
        self._require_open()
        assert self.link is not None
        return self.link

    def _require_open(self) -> None:
        if self._is_closed:
            raise NotRunning("the client is closed")

    # --- returning to the preferred node ------------------------------------------------------------------------------

    async def move_to_preferred_node(self) -> None:
        """Change to the node that this client prefers. A failover or a deploy may have left the client elsewhere."""
        if self._may_move() and self._search is None:
            await self._search_with(self._move)

    def _may_move(self) -> bool:
        # A later enqueue on another node could overtake those in flight.
        is_busy = self.link is None or self.link.enqueues_count > 0 or self.link is self._exporting
        return self.has_serving_node and not is_busy

    async def _move(self) -> None:
        old = self._current_link()
        candidates = local_candidates(self._cluster, self._incarnation)
        if not any(candidate.process == process_of(old.peer) for candidate in candidates):
            old.ping()  # The reply has the suggestion for the next time.
            suggested = old.welcome.suggested and candidate_for(self._cluster, old.welcome.suggested)
            candidates += [suggested] if suggested and suggested.process != self._unreachable else []
        avoided = {process_of(peer) for peer in self._leaving_nodes}
        for candidate in candidates:
            if candidate.process == process_of(old.peer):
                return
            if candidate.process not in avoided and await self._try_to_move(candidate):
                return

    async def _try_to_move(self, candidate: Candidate) -> bool:
        try:
            greeted = await self._finder.greet(candidate, _MOVE_TIMEOUT_S)
        except NotReached:
            self._unreachable = candidate.process
            return False
        assert greeted.connection.peer is not None
        is_serving = not (greeted.welcome.is_joining or greeted.is_leaving)
        if process_of(greeted.connection.peer) == candidate.process and is_serving and self._may_move():
            self._use(greeted)
            return True
        greeted.connection.close(0)
        return False
