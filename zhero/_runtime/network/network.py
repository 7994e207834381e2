"""The network side of a node: its sockets, its advertised address, and the discovery of seeds.

`Network` executes the engine's network effects, and passes what arrives to a `NetworkHandler` on the event loop.

Host names are resolved before an endpoint is given to a socket. Frames that are sent in the meantime are lost, which
the protocol tolerates. A name that does not resolve is retried until the member is disconnected.

One background task discovers seeds, and there is one more for each probe or name lookup that the engine requests.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Collection, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from random import Random
from typing import Protocol

from zhero._model.schema.effects import Connect, Disconnect, Probe, Send, SendToEndpoint
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import PORT_COUNT
from zhero._model.schema.members import Incarnation, MemberInfo, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._system.concurrency.blocking import in_thread
from zhero._system.concurrency.loops import BackgroundTasks
from zhero._system.errors import BindFailed, ConfigError, RuntimeDirInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.support import production_obstacle

from ..discovery.addresses import is_ip, is_loopback, probe_listener, public_endpoints, reaches_listener, resolve
from ..discovery.cluster import SET_CLUSTER_HINT, Cluster
from ..discovery.directory import ANY_HOST, PORT_MAX, NodeEntry, format_endpoint, parse_endpoint, split_endpoint
from ..discovery.seeds import Seeds
from ..payload_registry import PayloadRegistry
from .authenticator import Authenticator
from .descriptors import ensure_descriptors
from .heartbeats import HeartbeatPublisher
from .ports import is_held_by_local_node, spare_endpoints
from .transport import Transport

RESOLVE_RETRY_S = 2.0
"""Interval between attempts to resolve a member's host name."""

NetworkEffect = Send | SendToEndpoint | Connect | Disconnect | Probe


class NetworkHandler(Protocol):
    """The receiver of frames and other network events. All methods are called on the event loop."""

    def receive(self, frame: Frame, more: bool) -> None: ...

    def peer_lost(self, incarnation: Incarnation) -> None: ...

    def probed(self, incarnation: Incarnation, result: ProbeResult) -> None: ...

    def seeds(self, endpoints: list[str]) -> None: ...

    def rejected(self, endpoint: str, reason: str) -> None: ...

    def known(self) -> Collection[tuple[NodeId, int]]:
        """Return the node id and boot time of each live member."""
        ...


@dataclass(frozen=True, slots=True)
class NetworkConfig:
    """The settings that determine a node's name, cluster and addresses.

    Attributes:
        is_temporary: Whether the node only recovers a journal. Such a node leaves the port in `bind` to other nodes.
    """

    name: str
    cluster: Cluster
    bind: str
    advertise: str | None
    version: str
    port_count: int = PORT_COUNT
    is_temporary: bool = False


class Network:
    """The sockets and background tasks of one node.

    Attributes:
        transport: The sockets for frames and payloads. Like the other attributes, it exists after `open`.
        publisher: The socket that publishes heartbeats. Stop the heartbeat thread before closing this socket.
        authenticator: The component that authenticates incoming connections. It runs in the heartbeat thread.
    """

    publisher: HeartbeatPublisher
    authenticator: Authenticator

    def __init__(
        self,
        config: NetworkConfig,
        incarnation: Incarnation,
        handler: NetworkHandler,
        logger: logging.Logger,
        rng: Random,
        payloads: PayloadRegistry | None = None,
    ) -> None:
        self._payloads = payloads
        self._config = config
        self._incarnation = incarnation
        self._handler = handler
        self._log = logger
        self._rng = rng
        self.cluster = config.cluster
        self._discovery_task: asyncio.Task[None] | None = None
        self._scan_lock = threading.Lock()  # keeps a scan from restoring a registration that `leave` removes
        self._scan_error = ""  # of the last scan
        self._resolving: dict[Incarnation, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks("zhero-network")
        self._is_open = False
        self._shared_endpoint = ""  # the configured endpoint, while another local node holds its port

    # --- starting and stopping ----------------------------------------------------------------------------------------

    async def open(self, stack: AsyncExitStack) -> tuple[MemberInfo, list[str]]:
        """Bind the sockets, register the node on this host, and look for seeds. Nothing is read until `listen`.

        Args:
            stack: Receives the callbacks that undo these steps.

        Returns:
            This node's details as other members will see them, and the seed endpoints.

        Raises:
            BindFailed: A port is in use, or the address does not belong to this host.
            RuntimeDirInvalid: The runtime directory cannot be used.
            ConfigError: A setting is invalid, or too few file descriptors are free.
        """
        self._loop = asyncio.get_running_loop()
        ensure_descriptors()
        self._warn_about_platform()
        async with self.cluster.lock_secret():
            self._log_cluster_choice()
            await self._bind_and_register(stack)
        # Register first and search afterwards, so that of two nodes that start together, at least one finds the other.
        return await self._find_seeds()

    def _warn_about_platform(self) -> None:
        host, _ = split_endpoint(self._config.bind)
        if (obstacle := production_obstacle()) and not is_loopback(host) and not self._config.is_temporary:
            self._log.warning(
                "! production is unsupported on this system, but other hosts can reach this node bind=%s: %s. Listen "
                "on 127.0.0.1, or run the node on Linux",
                self._config.bind,
                obstacle,
            )

    def _log_cluster_choice(self) -> None:
        """Log how the cluster name was chosen, or raise `ConfigError` if unrelated programs would share it."""
        chosen = self.cluster
        if chosen.name_warning:
            raise ConfigError(f"the cluster's name is unknown, because {chosen.name_warning}; {SET_CLUSTER_HINT}")
        if chosen.name != self._config.cluster.name:
            self._log.info(
                "· using the cluster name of the running local nodes cluster=%s instead_of=%s",
                chosen.name,
                self._config.cluster.name,
            )
        elif chosen.name_origin:
            self._log.info("· cluster name chosen cluster=%s: %s", chosen.name, chosen.name_origin)

    async def _bind_and_register(self, stack: AsyncExitStack) -> None:
        config, incarnation = self._config, self._incarnation
        self._directory = self.cluster.local_discovery()
        keyring = self.cluster.keyring(self._directory)
        self.transport = Transport(
            self.cluster.name,
            self._handler.receive,
            rng=self._rng,
            on_lost=self._handler.peer_lost,
            on_rejected=self._handler.rejected,
            keyring=keyring,
            logger=self._log,
            payloads=self._payloads,
        )
        bound, inbox = await self._bind()
        stack.push_async_callback(self._close)
        self.authenticator = self.transport.authenticator
        stack.callback(self.authenticator.close)
        self.publisher = self.transport.create_publisher(_heartbeat_endpoint(bound, inbox))
        stack.callback(self.publisher.close)
        pid, now_ms = os.getpid(), time.time_ns() // 1_000_000
        details = config.name, inbox, pid, config.version, now_ms, keyring.mark
        self._entry = NodeEntry(
            incarnation.node,
            incarnation.boot,
            *details,
            secret=keyring.generated_secret,
            seeds_id=self.cluster.seeds_id,
        )
        stack.callback(self.leave)
        self._announce(self._entry)

    async def _find_seeds(self) -> tuple[MemberInfo, list[str]]:
        config, incarnation = self._config, self._incarnation
        inbox, pid, mark = self._entry.endpoint, self._entry.pid, self._entry.key
        join = [seed for seed in self.cluster.join if seed != config.advertise]
        self._seeds = Seeds(join, self._directory, incarnation.node, incarnation.boot, self._log, self._rng, inbox)
        seeds = await self._seeds.refresh(())
        address = public_endpoints(inbox, self.publisher.endpoint, config.advertise, seeds)
        host, _ = split_endpoint(inbox)
        if host in ANY_HOST and is_loopback(split_endpoint(address.endpoint)[0]):
            self._log.warning(
                "! no other host can reach this node: no network interface has an address yet. Start the node after "
                "the network is up, or put this host's address in the `advertise` setting"
            )
        details = address.endpoint, pid, config.version, address.heartbeat_endpoint, address.advertised, mark
        member = MemberInfo(incarnation, config.name, *details)
        return member, self._without_own(seeds)

    def _without_own(self, seeds: list[str]) -> list[str]:
        """Remove the addresses of this node from the seeds, because the node would wait for their answers."""
        own = self._entry.endpoint, self._entry.door
        return [seed for seed in seeds if not any(reaches_listener(seed, endpoint) for endpoint in own)]

    async def _bind(self) -> tuple[str, str]:
        """Bind the configured endpoint.

        If another node of this cluster on this host already uses the configured port, bind a spare port instead.

        Returns:
            The endpoint that was requested, and the bound endpoint with its actual port.

        Raises:
            BindFailed: The configured port is in use, and this node cannot switch to a spare port.
        """
        requested = self._config.bind
        _, port = split_endpoint(requested)
        if port and self._config.is_temporary:
            return self._bind_spare_port()
        if not port and self._config.port_count != PORT_COUNT and not self._config.is_temporary:
            raise ConfigError(f"`port_count` needs a port, but bind={requested} picks any: set a port, or remove it")
        try:
            return requested, self.transport.open(requested, self._incarnation)
        except BindFailed:
            _, advertised_port = split_endpoint(self._config.advertise)
            # A spare port would not work if `advertise` names a port. A port that another program holds is an error.
            if advertised_port or not await is_held_by_local_node(requested, self._directory.entries):
                raise
        self._shared_endpoint = requested
        spare, inbox = self._bind_spare_port()
        self._log.info(
            "· port is held by another local node: this node listens on another port instead. configured_port=%d "
            "endpoint=%s",
            port,
            inbox,
        )
        return spare, inbox

    def _bind_spare_port(self) -> tuple[str, str]:
        """Bind a free port of the configured range, or any free port if the range is full. See `_bind`."""
        config = self._config
        for endpoint in spare_endpoints(config.bind, config.port_count):
            with suppress(BindFailed):  # another node was faster
                return endpoint, self.transport.open(endpoint, self._incarnation)
        host, port = split_endpoint(config.bind)
        any_port = format_endpoint(host, 0)
        inbox = self.transport.open(any_port, self._incarnation)
        self._log.warning(
            "! port range is full ports=%d-%d endpoint=%s: this node listens outside the range, where a firewall may "
            "block it. Raise `port_count`; each node on this host needs two ports",
            port,
            min(port + config.port_count - 1, PORT_MAX),
            inbox,
        )
        return any_port, inbox

    def _claim_shared_port(self) -> None:
        """Listen on the configured port too, if another local node was holding it and has stopped."""
        if self._shared_endpoint and self.transport.bind_shared_port(self._shared_endpoint):
            self._entry, self._shared_endpoint = replace(self._entry, door=self._shared_endpoint), ""
            self._announce(self._entry)

    def _announce(self, entry: NodeEntry) -> None:
        """Register this node in the runtime directory, so that other nodes on this host find it."""
        try:
            self._directory.announce(entry)
        except RuntimeDirInvalid as error:
            # A node that has explicit seeds, and needs no key from the directory, can work without registering.
            if not self.cluster.join or self.cluster.shares_user_key:
                raise
            self._log.info("· not registered for discovery on this host error=%s", error)

    @property
    def has_older_local_node(self) -> bool:
        """Whether this node has found a node on the same host that started earlier. The value is valid after `open`."""
        return self._seeds.has_older_local_node

    def listen(self) -> None:
        """Start reading the sockets, and keep searching for the addresses of other nodes in the background."""
        self.transport.listen()
        self._is_open = True
        self._discovery_task = self._spawn(self._discover_seeds())

    def leave(self) -> None:
        """Remove this node from local discovery and stop searching for other nodes, before this node leaves."""
        with self._scan_lock:
            self._directory.withdraw()
        if self._discovery_task is not None:
            if not self._loop.is_closed():
                self._discovery_task.cancel()
            self._discovery_task = None  # free it now: a KeyboardInterrupt during garbage collection can be lost

    async def _close(self) -> None:
        """Close the sockets, after a brief wait for queued frames. Close the publisher and the authenticator first."""
        self._is_open = False
        self._tasks.cancel()
        self.transport.close()
        await in_thread("zhero-linger", self.transport.term)
        if self._loop is asyncio.get_running_loop():
            await self._tasks.cancel_and_wait()  # A scan ends only when its thread has exited.

    def dropped(self) -> dict[str, int]:
        """Return the number of denied connections and dropped frames, by reason."""
        return {**self.authenticator.counts(), **self.transport.dropped}

    def log_dropped(self) -> None:
        if dropped := self.dropped():
            counts = " ".join(f"{reason!r}={count}" for reason, count in dropped.items())
            # Even a client that disconnects is counted. The authenticator logs the denials that need attention.
            self._log.debug("· network messages dropped (no job was lost); counts by reason: %s", counts)

    # --- effects ------------------------------------------------------------------------------------------------------

    def execute(self, effect: NetworkEffect) -> None:
        """Perform a network effect of the engine. Do nothing before `listen`, or after the network has closed."""
        if not self._is_open:
            return
        if isinstance(effect, Send):
            self.transport.send(effect.to, effect.frame)
        elif isinstance(effect, Connect):
            self._connect(effect.member)
        elif isinstance(effect, Disconnect):
            self._cancel_resolution(effect.incarnation)
            self.transport.disconnect(effect.incarnation)
        elif isinstance(effect, SendToEndpoint):
            if _has_hostname(effect.endpoint):
                self._spawn(self._resolve_and_send(effect))
            else:
                self.transport.send_to_endpoint(effect.endpoint, effect.frame)
        else:
            self._spawn(self._probe(effect.member))

    def _connect(self, member: MemberInfo) -> None:
        self._cancel_resolution(member.incarnation)
        if _has_hostname(member.endpoint) or _has_hostname(member.heartbeat_endpoint):
            self._resolving[member.incarnation] = self._spawn(self._resolve_and_connect(member))
        else:
            self.transport.connect(member)

    async def _resolve_and_connect(self, member: MemberInfo) -> None:
        while True:
            try:
                endpoint = (await resolve(member.endpoint))[0]
                heartbeat_endpoint = (await resolve(member.heartbeat_endpoint))[0] if member.heartbeat_endpoint else ""
            except OSError, IndexError:
                await asyncio.sleep(RESOLVE_RETRY_S)
            else:
                del self._resolving[member.incarnation]
                self.transport.connect(replace(member, endpoint=endpoint, heartbeat_endpoint=heartbeat_endpoint))
                return

    def _cancel_resolution(self, incarnation: Incarnation) -> None:
        task = self._resolving.pop(incarnation, None)
        if task is not None:
            task.cancel()

    async def _resolve_and_send(self, effect: SendToEndpoint) -> None:
        try:
            endpoints = await resolve(effect.endpoint)
        except OSError:
            return
        for endpoint in endpoints:
            self.transport.send_to_endpoint(endpoint, effect.frame)

    async def _probe(self, member: MemberInfo) -> None:
        self._handler.probed(member.incarnation, await probe_listener(member.endpoint))

    # --- seeds ----------------------------------------------------------------------------------------------------

    async def _discover_seeds(self) -> None:
        is_alone = True
        last_seeds: list[str] | None = None
        while True:
            await asyncio.sleep(self._seeds.next_delay_s(is_alone=is_alone))
            try:
                self._claim_shared_port()
            except (RuntimeDirInvalid, OSError) as error:
                self._warn_undiscoverable(error)
            # A scan releases the GIL dozens of times, which would block the loop of a busy process for seconds.
            entries = await in_thread("zhero-discovery", self._scan_directory)
            known = self._handler.known()
            is_alone = len(known) <= 1
            seeds = await self._seeds.refresh(known, entries)
            if seeds != last_seeds:
                last_seeds = seeds
                self._handler.seeds(self._without_own(seeds))

    def _scan_directory(self) -> list[NodeEntry]:
        """Restore this node's files in the runtime directory, and return all registrations. This runs in a thread."""
        with self._scan_lock:
            try:
                self._directory.restore()
                self._scan_error = ""
            except (RuntimeDirInvalid, OSError) as error:
                self._warn_undiscoverable(error)
            return self._directory.entries()

    def _warn_undiscoverable(self, error: Exception) -> None:
        if str(error) != self._scan_error:
            self._log.warning("! new local nodes cannot discover this node error=%s", error)
        self._scan_error = str(error)

    def _spawn(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = self._tasks.start(coroutine)
        task.add_done_callback(self._log_failure)
        return task

    def _log_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._log.error("! bug: %s", task.exception(), exc_info=task.exception())


def _has_hostname(endpoint: str) -> bool:
    """Return whether the endpoint has a host name instead of an IP address."""
    address = parse_endpoint(endpoint)
    return address is not None and not is_ip(address[0])


def _heartbeat_endpoint(requested: str, inbox: str) -> str:
    """Return the endpoint on which the node publishes heartbeats.

    The heartbeat port is the configured port plus 1. If no port is configured, it is 0, which selects any free port.

    Raises:
        BindFailed: The configured port is 65535, so the next port does not exist.
    """
    host, port = split_endpoint(inbox)
    _, requested_port = split_endpoint(requested)
    if requested_port == PORT_MAX:
        raise BindFailed(
            f"can't listen at {requested}: heartbeats need the next port too, but this is the highest port number."
            " Choose a lower port"
        )
    return format_endpoint(host, port + 1 if requested_port else 0)
