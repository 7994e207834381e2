"""Recover jobs from orphaned journals while a node runs.

Each node keeps its journal in a numbered data directory, called a *slot*, and locks that directory (see
`storage/journal/data_dir.py`). A journal is *orphaned* if no process has locked its slot. A node leaves such a journal
behind if it is killed and not restarted. A server reload also leaves such journals: the new processes start before the
old processes exit, and therefore choose other slots.

For each orphaned journal, this process briefly runs a *recovery node*. This is an extra node that runs no jobs, and
uses the journal and the node id stored in it. Like any restarted node, it asks the cluster which of its shards other
members have taken over. It then shuts down gracefully, which transfers its remaining jobs to other members. The journal
is removed once it is empty. If the process crashes during a recovery, the journal is simply orphaned again.
"""

import asyncio
import contextlib
import logging
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from zhero._model.schema.events import DiskFailed, EngineEvent, IdentityTaken, PeerOutdated
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.requests import MemberStatus
from zhero._model.schema.waits import Blocker
from zhero._system.concurrency.blocking import in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import DataDirInvalid, DataDirLocked, NotRunning, ZheroError

from ..discovery.directory import NodeEntry, split_endpoint
from ..discovery.seeds import scan_interval_s
from ..discovery.shared_directory import SharedDirectory
from ..storage.journal.data_dir import DataDir, is_copy, last_holders, unlocked_slots
from .driver import Driver
from .driver_setup import DriverSetup, open_journal_in

FIRST_SCAN_DELAY_S = 1.0
"""Delay before the first scan, during which nodes that start at the same time can lock their own journals."""
JOINING_SCAN_INTERVAL_S = 0.5
"""Time between scans for journals that no process uses, while this node waits for its peers after a restart."""
SCAN_INTERVAL_S = 5.0
SCAN_AFTER_DEPARTURE_S = 0.5
"""Delay of the scan after a member has left. A stopping process leaves first, and unlocks its journal last."""
RETRY_INTERVAL_S = 60.0
"""Time until the next attempt, if the recovery of a journal has failed or has left jobs behind."""
JOIN_MAX_MS = 3_000
"""The age from which a running node of this data directory counts as dead, and not as starting, if it is no member."""
RECOVERY_POLL_S = 0.05
RECOVERY_WAIT_S = 15.0
"""How long lookups wait for a recovery, unless a dead member's journal is still out of reach."""
WATCH_INTERVAL_S = 0.2
RECONCILE_TIMEOUT_S = 10.0
"""How long a recovery node may ask which of its shards were taken over, in addition to the `solo_after` setting."""
HANDOFF_TIMEOUT_S = 5.0
"""Time limit for a recovery node's handoff. The remaining jobs stay in the journal for a later attempt."""
SHUTDOWN_GRACE_S = 2.0
"""How long a recovery node waits for replies after this process has begun to shut down. It then hands off its jobs."""
RECOVERY_NODES_MAX_COUNT = 8
"""Maximum number of recovery nodes at a time. Each needs four threads and a connection to every member."""
_RECOVERY_NODE_NAME = re.compile(r"-journal-\d+$")


def is_recovery_assured(advertise: str | None, *, majority: bool) -> bool:
    """Return whether a node with these settings can always recover the other journals of its host at once."""
    # One advertised port does not lead to a recovery node, and in majority mode the host may lack its quorum.
    return not split_endpoint(advertise)[1] and not majority


def _count_local(members: list[MemberStatus]) -> int:
    """Return the number of members on this node's host."""
    hosts = [status.member.host for status in members if status.is_self]
    return sum(status.member.host in hosts for status in members)


@dataclass(eq=False, repr=False)
class JournalAdopter:
    """A background task of a regular node that finds orphaned journals under `roots`, and recovers their jobs."""

    _setup: DriverSetup
    _roots: Callable[[], Iterable[Path]]
    _durability: str
    _driver: Driver
    _directory_id: Callable[[], int]
    _has_all_peers: Callable[[], bool]

    def __post_init__(self) -> None:
        self._dead: dict[int, str] = {}  # by process id, the dead members whose journals have yet to be recovered
        self._awaited_slots: dict[Path, int] = {}  # the slots of `_dead` with their ids, until a node joins with them
        self._knows_earlier_deaths = False  # whether `_dead` has the nodes that died before this one joined
        self._rng = Random()
        self._retry_at: dict[Path, float] = {}
        self._recovery_nodes: list[_RecoveryNode] = []
        self._scan_requested = asyncio.Event()
        self._stopping = asyncio.Event()
        self._deadline = math.inf  # when recovery nodes must leave, reconciled or not
        self._task: asyncio.Task[None] | None = None
        self._recovering_until = -math.inf
        self._watcher: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run(), name="zhero-adoption")
        self._expect_recovery()

    def handle_departure(self, member: MemberInfo, *, has_died: bool) -> None:
        """Bring the next scan forward, because a member has left or died."""
        if has_died:
            self._add_dead({member.pid: member.name})
            if not _RECOVERY_NODE_NAME.search(member.name):  # A failing recovery must not repeat itself at once.
                self._retry_at.clear()  # The member may have used a slot whose recovery was postponed earlier.
        self._scan_requested.set()
        self._expect_recovery()

    def _is_recovering(self) -> bool:
        """Return whether the journal of a stopped node might still contain jobs or results that the cluster lacks."""
        return time.monotonic() < self._recovering_until and not self._stopping.is_set()

    def stop(self) -> None:
        """Stop scanning for the journals of stopped nodes, but let recoveries that have already started finish."""
        # Do not abort a recovery that is in progress: that would make jobs run twice.
        if not self._stopping.is_set():
            self._deadline = min(self._deadline, time.monotonic() + SHUTDOWN_GRACE_S)
            self._stopping.set()
            self._scan_requested.set()

    async def close(self) -> None:
        """Stop scanning for the journals of stopped nodes, and wait until all running journal recoveries have ended."""
        self.stop()
        task = self._task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([task, self._watcher or task])
        for recovery_node in self._recovery_nodes:  # any that remain ran on a loop that has been closed
            await recovery_node.close()

    def close_in_child(self) -> None:
        """In a forked child process, close the file descriptors of the temporary nodes that recover journals."""
        for recovery_node in self._recovery_nodes:
            recovery_node.close_in_child()

    async def _run(self) -> None:
        await self._wait(FIRST_SCAN_DELAY_S)
        with contextlib.suppress(NotRunning):  # the node has stopped by itself
            while not self._stopping.is_set():
                is_waiting_for_peers = not self._driver.is_settled
                members = self._driver.alive_members()
                alive = {status.member.incarnation.node for status in members}
                await self._report_unused(alive)
                awaited = None if is_waiting_for_peers else self._driver.absent_peers
                lock_orphans = partial(self._lock_orphans, alive, awaited)
                # A recovery node has no vote. Without a quorum, it would keep a voter from locking the journal.
                orphans = await in_thread("zhero-journals", lock_orphans) if self._driver.has_quorum else []
                self._recovery_nodes = [self._create_recovery_node(data_dir) for data_dir in orphans]
                if self._recovery_nodes:
                    await self._run_recovery_nodes()
                elif is_waiting_for_peers:
                    await self._wait(JOINING_SCAN_INTERVAL_S)
                else:
                    await self._wait(scan_interval_s(SCAN_INTERVAL_S, _count_local(members), self._rng))

    async def _wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._scan_requested.wait()
            if not self._stopping.is_set():
                self._scan_requested.clear()
                await asyncio.sleep(SCAN_AFTER_DEPARTURE_S)

    async def _report_unused(self, alive: Collection[NodeId]) -> None:
        """Inform the engine whether jobs are left in a journal whose recovery has been postponed."""
        is_found = bool(self._retry_at) and await in_thread("zhero-journals", partial(self._has_unused_journal, alive))
        self._driver.set_blocker(Blocker.UNUSED_JOURNAL, is_found)

    def _has_unused_journal(self, alive: Collection[NodeId]) -> bool:
        from ..storage.journal.orphans import unused_journals

        try:
            folders = [folder for root in self._roots() for folder, _ in unused_journals(root, alive)]
        except OSError:  # A node has just taken or removed a journal.
            return False
        # The jobs of a copied journal belong to the original.
        return any(not is_copy(folder) and folder in self._retry_at for folder in folders)

    # --- recovery progress --------------------------------------------------------------------------------------------

    def _expect_recovery(self) -> None:
        self._recovering_until = time.monotonic() + RECOVERY_WAIT_S
        if not self._stopping.is_set() and (self._watcher is None or self._watcher.done()):
            self._driver.set_blocker(Blocker.RECOVERY, True)
            self._watcher = asyncio.get_running_loop().create_task(self._watch_recovery(), name="zhero-recovery")

    def _add_dead(self, names: dict[int, str]) -> None:
        self._dead.update(names)
        self._driver.set_unrecovered_nodes([*self._dead.values()])

    def _older_nodes(self) -> list[NodeEntry]:
        """Return the running nodes of this data directory that have had time to join. This call blocks."""
        cluster, before_ms = self._setup.network_config.cluster, time.time() * 1000 - JOIN_MAX_MS
        entries = [] if cluster.data_dir is None else SharedDirectory(cluster.data_dir, cluster.name).entries()
        return [entry for entry in entries if entry.started_at_ms < before_ms]

    async def _watch_recovery(self) -> None:
        members: set[int] = set()  # the process ids of all members so far, including those that are leaving
        with contextlib.suppress(NotRunning):  # the node has stopped by itself
            while self._is_recovering():
                roots = [*self._roots()]
                holders = await in_thread("zhero-journals", partial(last_holders, roots))
                if self._is_recovered(holders):
                    self._recovering_until = -math.inf
                    self._driver.handle_local_journals_open(has_all_peers=self._has_all_peers())
                    break
                alive = {status.member.pid for status in self._driver.alive_members()}
                members.update(alive)
                if not self._knows_earlier_deaths:  # No journal can belong to a member until this node has joined.
                    self._recovering_until = time.monotonic() + RECOVERY_WAIT_S
                if self._driver.is_settled and not self._knows_earlier_deaths:
                    self._knows_earlier_deaths = True
                    entries = await in_thread("zhero-journals", self._older_nodes)
                    self._add_dead({entry.pid: entry.name for entry in entries if entry.pid not in members})
                # A dead member's journal may have the only copy of an accepted job, and can be out of reach for any
                # time: a suspended process keeps its lock, and this process may lack file descriptors.
                is_listed = holders.keys().isdisjoint(roots)
                if is_listed:
                    self._update_awaited_slots(holders, alive)
                if self._awaited_slots or (self._dead and not is_listed):
                    self._recovering_until = time.monotonic() + RECOVERY_WAIT_S
                    self._scan_requested.set()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(scan_interval_s(WATCH_INTERVAL_S, len(holders), self._rng)):
                        await self._stopping.wait()
            if not self._stopping.is_set():  # A stopping node recovers nothing, so its answers still lack those jobs.
                self._dead.clear()
                self._driver.set_unrecovered_nodes([])
            self._awaited_slots.clear()
            self._driver.set_blocker(Blocker.RECOVERY, False)

    def _update_awaited_slots(self, holders: dict[Path, int], alive: set[int]) -> None:
        """Await the slots of dead members, unless they are empty or have become the only slot of another member."""
        dead, counts = self._dead.keys() - alive, Counter(holders.values())
        self._awaited_slots = {
            folder: pid if pid in dead else self._awaited_slots[folder]
            for folder, pid in holders.items()
            if pid in dead or (folder in self._awaited_slots and (pid not in alive or counts[pid] > 1))
        }
        if self._awaited_slots:  # This wait can be long, so stop naming the members whose jobs the cluster has.
            self._driver.set_unrecovered_nodes([self._dead[pid] for pid in self._awaited_slots.values()])

    def _is_recovered(self, holders: dict[Path, int]) -> bool:
        """Return whether every journal on this host belongs to a running cluster member, so that none needs recovery.

        `holders` maps each data directory to the id of the process that last locked it.
        """
        now, awaited = time.monotonic(), {*self._awaited_slots, *[node.folder for node in self._recovery_nodes]}
        # Ignore the other journals whose recovery has been postponed.
        pids = [pid for folder, pid in holders.items() if folder in awaited or self._retry_at.get(folder, now) <= now]
        # A lock alone is not enough. The lock could belong to a node that has not joined yet, or to a recovery node
        # that is still recovering the journal.
        members = [
            status.member.pid
            for status in self._driver.alive_members()
            if not _RECOVERY_NODE_NAME.search(status.member.name)
        ]
        return Counter(pids) <= Counter(members)

    # --- scanning -----------------------------------------------------------------------------------------------------

    def _lock_orphans(self, alive: Collection[NodeId], awaited: Collection[NodeId] | None) -> list[DataDir]:
        """Lock and return the slots whose journals need recovery. This call blocks, so run it in a thread."""
        orphans: list[DataDir] = []
        now, location = time.monotonic(), self._setup.journal_location
        for folder in [folder for root in self._roots() for folder in unlocked_slots(root)]:
            if location is not None and folder == location.folder:  # Some file systems lose a lock.
                continue
            if self._retry_at.get(folder, now) > now or len(orphans) == RECOVERY_NODES_MAX_COUNT:
                continue
            try:
                data_dir = DataDir(folder)
            except DataDirLocked:  # a starting node has just locked it
                continue
            except DataDirInvalid:  # it belongs to another machine or user
                self._retry_at[folder] = now + RETRY_INTERVAL_S
                continue
            # Even an empty journal must answer if its node is awaited. While this node waits, any node may be.
            if awaited is None or _keep_or_remove_journal(data_dir, alive, awaited):
                orphans.append(data_dir)
            else:
                data_dir.close()
        return orphans

    # --- recovery nodes -----------------------------------------------------------------------------------------------

    async def _run_recovery_nodes(self) -> None:
        """Move the jobs of the journals that the last scan has found to the cluster."""
        # Start them together: former peers have replicas of each other's shards and wait for each other.
        await asyncio.gather(*[recovery_node.open() for recovery_node in self._recovery_nodes])
        if not self._stopping.is_set():
            limits = self._setup.limits
            wait_ms = (limits.join_timeout_ms or 0) + limits.solo_after_ms
            self._deadline = time.monotonic() + wait_ms / 1000 + RECONCILE_TIMEOUT_S
        while time.monotonic() < self._deadline and not all(
            recovery_node.is_settled for recovery_node in self._recovery_nodes
        ):
            await asyncio.sleep(RECOVERY_POLL_S)
        alive = {node for node, _ in self._driver.known()}
        joined = {recovery_node.folder for recovery_node in self._recovery_nodes if recovery_node.has_joined}
        remaining = await asyncio.gather(*[recovery_node.hand_off(alive) for recovery_node in self._recovery_nodes])
        for recovery_node, has_journal in zip(self._recovery_nodes, remaining, strict=True):
            if has_journal:  # an emptied slot may soon have the journal of another node
                self._retry_at[recovery_node.folder] = time.monotonic() + RETRY_INTERVAL_S
        await self._report_unused(alive)
        self._awaited_slots = {folder: pid for folder, pid in self._awaited_slots.items() if folder not in joined}
        self._recovery_nodes = []

    def _create_recovery_node(self, data_dir: DataDir) -> _RecoveryNode:
        config = self._setup.network_config
        name = f"{config.name[: NAME_MAX_LENGTH - 12]}-journal-{data_dir.folder.name}"
        # An advertised port leads to the regular node. Members that cannot reach the bound address use a relay.
        advertise = None if split_endpoint(config.advertise)[1] else config.advertise
        setup = replace(
            self._setup,
            network_config=replace(config, name=name, advertise=advertise, is_temporary=True),
            pools={ANY_QUEUE: 0},
            limits=replace(self._setup.limits, keeps_ready_jobs=True),
            journal_location=None,
            on_failure=lambda: None,
            has_job_listeners=lambda: False,
            open_journal=partial(open_journal_in, data_dir.folder, config.cluster, self._durability),
        )
        return _RecoveryNode(data_dir, setup, self._directory_id())


class _RecoveryNode:
    """A temporary node that opens the journal of a stopped node and passes its jobs to other members."""

    def __init__(self, data_dir: DataDir, setup: DriverSetup, directory_id: int) -> None:
        self.folder = data_dir.folder
        self._directory_id = directory_id
        self._data_dir = data_dir
        self._stack = AsyncExitStack()
        self._driver = Driver(replace(setup, on_event=self._handle_event), {}, _errors_only_logger())
        self._is_open = False

    async def open(self) -> None:
        """Open the journal and join the cluster. If that fails, log a warning and leave the journal unchanged."""
        LOG.info("· recovering orphaned journal path=%s", self._data_dir.folder)
        try:
            await self._driver.open(self._stack)
            self._driver.set_directory_id(self._directory_id)
            self._driver.start_as_recovery_node()
            self._is_open = True
        except (ZheroError, OSError) as error:
            LOG.warning(
                "! cannot recover orphaned journal; its jobs stay on disk path=%s error=%s",
                self._data_dir.folder,
                error,
            )

    @property
    def is_settled(self) -> bool:
        """Whether the node has learned which of its shards other members have taken over, or is not running."""
        return not self._is_open or self._driver.is_settled

    @property
    def has_joined(self) -> bool:
        """Whether the node is running and has reached another member."""
        with contextlib.suppress(NotRunning):
            return self._is_open and len(self._driver.alive_members()) > 1
        return False

    def _handle_event(self, event: EngineEvent) -> None:
        is_fatal = isinstance(event, DiskFailed | IdentityTaken) or (isinstance(event, PeerOutdated) and event.is_fatal)
        if is_fatal and self._is_open:
            self._driver.leave(0)

    async def hand_off(self, alive: Collection[NodeId]) -> bool:
        """Pass the journal's jobs to other members, leave the cluster and unlock the data directory.

        Return True if the journal still has data that must be recovered later.
        """
        if self._is_open:
            await self._driver.leave(HANDOFF_TIMEOUT_S)
            self._is_open = False
        await self._stack.aclose()
        is_needed = await in_thread("zhero-journals", partial(_keep_or_remove_journal, self._data_dir, alive))
        self._data_dir.close()
        return is_needed

    async def close(self) -> None:
        """Close this temporary node and unlock its data directory. The jobs stay in the journal."""
        self._is_open = False
        await self._stack.aclose()
        self._data_dir.close()

    def close_in_child(self) -> None:
        """In a forked child process, close the inherited sockets and files of this node."""
        if self._is_open:
            self._driver.close_in_child()
        self._data_dir.close()


def _keep_or_remove_journal(data_dir: DataDir, alive: Collection[NodeId], awaited: Collection[NodeId] = ()) -> bool:
    """Remove the journal if it has no data left to recover. Return True if the journal was kept."""
    from ..storage.journal.orphans import inspect_journal, remove_journal

    summary = inspect_journal(data_dir.folder)
    if summary.is_needed(alive) or summary.has_retained_state or summary.node in awaited:
        return True
    with contextlib.suppress(OSError):
        remove_journal(data_dir.folder)
    return False


def _errors_only_logger() -> logging.Logger:
    """Return the logger for recovery nodes, which must not log when they join and leave."""
    logger = logging.Logger("zhero", logging.ERROR)
    logger.parent = LOG
    return logger
