"""The probes of `zhero doctor`, which inspect this process, its settings and directories, and the cluster's nodes.

The probes change nothing, and connect to nodes as an ordinary client. Every operation that could hang has a timeout. A
probe that fails does not raise an exception. It records the failure in its result, so that the command can report it.

Nodes are discovered from the runtime directory, from the `join` setting, and from the member lists of responding nodes.
"""

import asyncio
import os
import platform
import shutil
import socket
import time
from collections.abc import Iterable
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import zmq

from zhero._api.client.client import Client
from zhero._api.queries.problems import find_stranded_jobs
from zhero._model.views.problems import find_problems
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.addresses import is_loopback, is_refused, resolve
from zhero._runtime.discovery.directory import ANY_HOST, PORT_MAX, connectable_endpoint, parse_endpoint, refuse_shared
from zhero._runtime.discovery.files import can_create_files_in
from zhero._runtime.discovery.surroundings import network_warning
from zhero._runtime.settings.fields import AUTO
from zhero._runtime.settings.resolve import resolve as resolve_settings
from zhero._runtime.settings.settings import Settings
from zhero._system.errors import RuntimeDirInvalid, ZheroError
from zhero._system.os import processes
from zhero._system.os.descriptors import descriptor_limit
from zhero._version import __version__

from .checks import (
    JournalDisk,
    LocalEntry,
    NodeProbe,
    Observations,
    RuntimeDirState,
    SeedState,
    SetupState,
    member_lists_differ,
)

PROBE_TIMEOUT_S = 5.0
"""The timeout for each reply from a node."""
RECHECK_DELAY_S = 2.0
"""The delay before nodes that disagree on the member list are probed a second time."""
PROBE_CONCURRENCY = 16
NODES_MAX_COUNT = 500
"""The maximum number of node addresses that `zhero doctor` contacts in one round of probes."""


def observe(settings: Settings | str) -> Observations:
    """Inspect this host and the cluster. If the settings are invalid, `settings` is the error message."""
    versions = {
        "python": platform.python_version(),
        "zhero": __version__,
        "pyzmq": zmq.pyzmq_version(),
        "libzmq": zmq.zmq_version(),
        **{name: metadata.version(name) for name in ("msgpack", "psutil", "waitress")},
    }
    setup = settings if isinstance(settings, str) else asyncio.run(_observe_setup(settings))
    return Observations(versions, descriptor_limit(), setup)


async def _observe_setup(settings: Settings) -> SetupState:
    cluster = settings.as_cluster()
    meeting = cluster.local_discovery()
    entries = tuple(
        LocalEntry(entry, connectable_endpoint(entry.endpoint), processes.exists(entry.pid))
        for entry in meeting.entries()
    )
    seeds = tuple(await asyncio.gather(*map(_resolve_seed, settings.join)))
    setup = SetupState(
        settings,
        cluster,
        tuple(_inspect_runtime_dir(path, cluster.name) for path in meeting.paths),
        entries,
        tuple(map(str, meeting.unreadable())),
        _bind_error(settings.bind),
        seeds,
        journals=inspect_journal_disk(settings),
    )
    setup = await _probe_cluster(setup)
    if member_lists_differ(setup.results.values()):
        # Member lists differ briefly after each join, so only a lasting difference is a problem.
        await asyncio.sleep(RECHECK_DELAY_S)
        setup = await _probe_cluster(setup)
    alive = {node for result in setup.results.values() for node in result.members or ()}
    return replace(setup, problems=tuple(find_problems(None, find_stranded_jobs(settings, alive))))


# --- this host ----------------------------------------------------------------------------------------------------


def _inspect_runtime_dir(path: Path, cluster: str) -> RuntimeDirState:
    try:
        refuse_shared(path)
        if (path / cluster).exists():
            refuse_shared(path / cluster)
    except FileNotFoundError:
        if (ancestor := next((parent for parent in path.parents if parent.exists()), None)) is None:
            return RuntimeDirState(str(path), False, f"{path} cannot be created: {path.anchor} does not exist")
        is_writable = os.access(ancestor, os.W_OK | os.X_OK)
        return RuntimeDirState(
            str(path), False, "" if is_writable else f"{path} cannot be created: {ancestor} is not writable"
        )
    except RuntimeDirInvalid as error:
        return RuntimeDirState(str(path), True, str(error))
    except OSError as error:
        return RuntimeDirState(str(path), False, f"{path} cannot be inspected: {error.strerror}")
    return RuntimeDirState(str(path), True)


def inspect_journal_disk(settings: Settings) -> JournalDisk | None:
    """Return the state of the journal folder, or None if the folder cannot be inspected.

    The folder is the `data_dir` setting, or else the default folder of `zhero run`.
    """
    folder = settings.data_dir or resolve_settings(cluster=settings.cluster, data_dir=AUTO).data_dir
    if folder is None:
        return None
    is_disabled = settings.possible_data_dir() is None
    if not (is_disabled or can_create_files_in(folder)):
        return JournalDisk(str(folder), 0, is_writable=False)
    try:
        return JournalDisk(str(folder), shutil.disk_usage(folder).free, network_warning(folder))
    except OSError:
        return None


def _bind_error(endpoint: str) -> str:
    """Try to bind a socket to the endpoint and to the next port, which a node uses for heartbeats.

    Return an error message if binding fails, and otherwise "".
    """
    host, port = parse_endpoint(endpoint) or ("", 0)
    if port == PORT_MAX:
        return (
            f"{endpoint} cannot be used: this is the highest port number, but a node also needs the next port for "
            "heartbeats"
        )
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual_stack = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    for number in (port, port + 1) if port else (0,):
        try:  # Like libzmq, this treats a recently closed port as free.
            address = "" if host == "*" else host, number
            socket.create_server(address, family=family, dualstack_ipv6=is_dual_stack).close()
        except OSError as error:
            port_note = f" (port {number}, for heartbeats)" if number != port else ""
            return f"{endpoint}{port_note}: {str(error.strerror).partition(' (while attempting')[0]}"
    return ""


# --- seeds and nodes ----------------------------------------------------------------------------------------------


async def _resolve_seed(name: str) -> SeedState:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            endpoints = tuple(await resolve(name))
    except TimeoutError:
        return SeedState(name, error="timed out")
    except OSError as error:
        return SeedState(name, error=error.strerror or str(error))
    return SeedState(name, endpoints, not all(map(_is_local, endpoints)))


def _is_local(endpoint: str) -> bool:
    """Return whether the endpoint is an address of this host, by testing whether a socket can bind to the address."""
    host, _ = parse_endpoint(endpoint) or ("", 0)
    if is_loopback(host) or host in ANY_HOST:
        return True
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((host, 0))
    except OSError:
        return False
    return True


async def _probe_cluster(setup: SetupState) -> SetupState:
    """Contact every node that can be found, and return a copy of `setup` that includes the results.

    First contact the nodes that are registered on this host or listed in the `join` setting. Then contact any further
    members that those nodes report.
    """
    first = [
        *(candidate.endpoint for candidate in setup.entries),
        *(endpoint for seed in setup.seeds for endpoint in seed.endpoints),
    ]
    results, known = await _probe_all(first, setup)
    responded = {result.node for result in results.values() if not result.error}
    discovered = {endpoint: name for endpoint, (node, name) in known.items() if node not in responded}
    more, _ = await _probe_all([candidate for candidate in discovered if candidate not in results], setup)
    return replace(setup, results={**results, **more}, discovered=discovered)


_KnownMembers = dict[str, tuple[str, str]]
"""The id and name of each member, by endpoint."""


async def _probe_all(endpoints: Iterable[str], setup: SetupState) -> tuple[dict[str, NodeProbe], _KnownMembers]:
    """Contact the node at each endpoint concurrently.

    Return the result for each endpoint, and all members that appear in the member lists of these nodes.
    """
    tried = list(dict.fromkeys(endpoints))[:NODES_MAX_COUNT]
    limit = asyncio.Semaphore(PROBE_CONCURRENCY)
    known: _KnownMembers = {}

    async def probe(endpoint: str) -> NodeProbe:
        async with limit:
            return await _probe(endpoint, setup, known)

    results = await asyncio.gather(*map(probe, tried))
    return dict(zip(tried, results, strict=True)), known


async def _probe(endpoint: str, setup: SetupState, known: _KnownMembers) -> NodeProbe:
    settings = setup.settings
    if await is_refused(endpoint):
        return NodeProbe("refuses connections: nothing is listening there", refused=True)
    secret = list(settings.secret.texts) if settings.secret is not None else None
    client = Client(
        setup.cluster.name,
        [endpoint],
        PROBE_TIMEOUT_S,
        secret=secret,
        insecure=settings.insecure or None,
        key_file=settings.key_file,
        allow=list(settings.allow) or None,
    )
    started_ms = time.time_ns() / 1e6
    try:
        async with client:
            ended_ms = time.time_ns() / 1e6
            result = _result_from_handshake(client, started_ms, ended_ms)
            try:
                status = await client.status()
            except ZheroError:
                return result
    except ZheroError as error:
        return NodeProbe(str(error).removeprefix(endpoint).lstrip(": "))
    known.update((member.endpoint, (member.id, member.name)) for member in status.members)
    members = {member.id: member.name for member in status.members}
    return replace(result, members=members, problems=tuple(find_problems(status)))


def _result_from_handshake(client: Client, started_ms: float, ended_ms: float) -> NodeProbe:
    """Build the result of a probe from the node's reply to the handshake.

    The reply includes the node's current time. The node read its clock at some point between `started_ms` and
    `ended_ms`, which are times on the local clock.
    """
    welcome = channel_of(client).welcome
    ahead_ms = round(welcome.now_ms - (started_ms + ended_ms) / 2) if welcome.now_ms else None
    return NodeProbe(
        node=welcome.member.incarnation.node.hex(),
        name=welcome.member.name,
        version=welcome.member.version,
        ahead_ms=ahead_ms,
        uncertainty_ms=round((ended_ms - started_ms) / 2) + 1,
    )
