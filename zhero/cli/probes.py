"""The probes of `zhero doctor`: they inspect this process, its settings and directories, and every known node.

The probes change nothing, and connect to nodes as an ordinary client. Every operation that could hang has a timeout.
Failures are part of the result and are not raised, because finding them is the purpose of the command.

Nodes are discovered from the runtime directory, from the `join` setting, and from the member lists of responding nodes.
"""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import socket
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import zmq

from .._version import __version__
from ..client import Client
from ..cluster.addresses import is_loopback, is_refused, resolve
from ..cluster.directory import ANY_HOST, PORT_MAX, address_of, nearby, refuse_shared
from ..cluster.secrets import who_reads
from ..errors import RuntimeDirInvalid, ZheroError
from ..settings.fields import AUTO
from ..settings.resolve import Settings
from ..settings.resolve import resolve as resolve_settings
from .checks import Answer, Found, Journals, Place, Seed, Shown, Site, are_split

ANSWER_S = 5.0
"""The timeout for each reply from a node."""
AGAIN_S = 2.0
"""The delay before nodes that disagree on the member list are probed a second time."""
AT_ONCE = 16
NODES_MAX_COUNT = 500
"""The maximum number of endpoints to probe in one pass."""


def look(settings: Settings | str) -> Found:
    """Run all probes.

    Args:
        settings: The resolved settings, or an error message if they are invalid.
    """
    versions = {
        "python": platform.python_version(),
        "zhero": __version__,
        "pyzmq": zmq.pyzmq_version(),
        "libzmq": zmq.zmq_version(),
        "msgpack": metadata.version("msgpack"),
    }
    site = settings if isinstance(settings, str) else asyncio.run(_look(settings))
    return Found(versions, _descriptors(), site)


def _descriptors() -> int | None:
    """Return this process's limit on open files, or None if there is no limit."""
    if sys.platform == "win32":
        return None
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


async def _look(settings: Settings) -> Site:
    cluster = await settings.as_cluster().at_present()
    meeting = cluster.meeting()
    shown = tuple(Shown(entry, nearby(entry.endpoint), _runs(entry.pid)) for entry in meeting.entries())
    seeds = tuple(await asyncio.gather(*map(_seed, settings.join)))
    site = Site(
        settings,
        cluster,
        tuple(_place(path, cluster.name) for path in meeting.paths),
        shown,
        tuple(map(str, meeting.unreadable())),
        _bind_wrong(settings.bind),
        seeds,
        journals=journals_of(settings),
        secret_wrong="" if settings.secret_file is None else who_reads(settings.secret_file),
    )
    site = await _meet(site)
    if are_split(site.answers.values()):
        # Member lists differ briefly after each join, so only a lasting difference is a problem.
        await asyncio.sleep(AGAIN_S)
        site = await _meet(site)
    return site


# --- this host ----------------------------------------------------------------------------------------------------


def _place(path: Path, cluster: str) -> Place:
    try:
        refuse_shared(path)
        if (path / cluster).exists():
            refuse_shared(path / cluster)
    except FileNotFoundError:
        above = next(parent for parent in path.parents if parent.exists())
        able = os.access(above, os.W_OK | os.X_OK)
        return Place(str(path), False, "" if able else f"{path} cannot be created: {above} is not writable")
    except RuntimeDirInvalid as error:
        return Place(str(path), True, str(error))
    except OSError as error:
        return Place(str(path), False, f"{path} cannot be inspected: {error.strerror}")
    return Place(str(path), True)


def journals_of(settings: Settings) -> Journals | None:
    """Return the free space in `data_dir`, or in the default journal folder of `zhero run` if that is not set."""
    folder = settings.data_dir or resolve_settings(cluster=settings.cluster, data_dir=AUTO).data_dir
    try:
        return None if folder is None else Journals(str(folder), shutil.disk_usage(folder).free)
    except OSError:
        return None


def _runs(pid: int) -> bool:
    """Return whether a process exists, even if another user owns it. Return True if that cannot be determined."""
    if sys.platform == "win32":  # On Windows, signal 0 is Ctrl-C.
        return True
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except OSError:
        pass
    return True


def _bind_wrong(endpoint: str) -> str:
    """Return the reason why a node could not bind the endpoint and its heartbeat port, or "" if it could."""
    host, port = address_of(endpoint) or ("", 0)
    if port == PORT_MAX:
        return f"{endpoint}: heartbeats need the next port, which does not exist"
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for number in (port, port + 1) if port else (0,):
        with socket.socket(family, socket.SOCK_STREAM) as trying:
            if sys.platform != "win32":  # Like libzmq, treat a recently closed port as free.
                trying.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trying.bind(("" if host == "*" else host, number))
                trying.listen(1)
            except OSError as error:
                what = f" (port {number}, for heartbeats)" if number != port else ""
                return f"{endpoint}{what}: {error.strerror}"
    return ""


# --- seeds and nodes ----------------------------------------------------------------------------------------------


async def _seed(name: str) -> Seed:
    try:
        async with asyncio.timeout(ANSWER_S):
            endpoints = tuple(await resolve(name))
    except TimeoutError:
        return Seed(name, wrong="timed out")
    except OSError as error:
        return Seed(name, wrong=error.strerror or str(error))
    return Seed(name, endpoints, not all(map(_is_here, endpoints)))


def _is_here(endpoint: str) -> bool:
    """Return whether the endpoint is an address of this host. Only such an address can be bound."""
    host, _ = address_of(endpoint) or ("", 0)
    if is_loopback(host) or host in ANY_HOST:
        return True
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as trying:
            trying.bind((host, 0))
    except OSError:
        return False
    return True


async def _meet(site: Site) -> Site:
    """Probe the local entries and the seeds, and then the members that those nodes report."""
    first = [*(it.endpoint for it in site.shown), *(one for seed in site.seeds for one in seed.endpoints)]
    answers, known = await _ask_all(first, site)
    met = {answer.node for answer in answers.values() if not answer.wrong}
    further = {endpoint: name for endpoint, (node, name) in known.items() if node not in met}
    more, _ = await _ask_all([it for it in further if it not in answers], site)
    return replace(site, answers={**answers, **more}, known=further)


_Known = dict[str, tuple[str, str]]
"""The id and name of each member, by endpoint."""


async def _ask_all(endpoints: Iterable[str], site: Site) -> tuple[dict[str, Answer], _Known]:
    """Probe the endpoints concurrently. Return their results and the members that they report."""
    tried = list(dict.fromkeys(endpoints))[:NODES_MAX_COUNT]
    limit = asyncio.Semaphore(AT_ONCE)
    known: _Known = {}

    async def ask(endpoint: str) -> Answer:
        async with limit:
            return await _ask(endpoint, site, known)

    answers = await asyncio.gather(*map(ask, tried))
    return dict(zip(tried, answers, strict=True)), known


async def _ask(endpoint: str, site: Site, known: _Known) -> Answer:
    settings = site.settings
    if await is_refused(endpoint):
        return Answer("refuses connections: nothing is listening there", refused=True)
    secret = list(settings.secret.texts) if settings.secret is not None else None
    client = Client(
        site.cluster.name,
        [endpoint],
        ANSWER_S,
        secret=secret,
        insecure=settings.insecure or None,
        key_file=settings.key_file,
        allow=list(settings.allow) or None,
    )
    began_ms = time.time_ns() / 1e6
    try:
        async with client:
            ended_ms = time.time_ns() / 1e6
            answer = _met(client, began_ms, ended_ms)
            try:
                status = await client.status()
            except ZheroError:
                return answer
    except ZheroError as error:
        return Answer(str(error).removeprefix(endpoint).lstrip(": "))
    known.update((it.endpoint, (it.id, it.name)) for it in status.members)
    return replace(
        answer,
        members={it.id: it.name for it in status.members},
        late=tuple(it.name for it in status.members if it.lagging),
        suspects=tuple(it.name for it in status.members if it.standing == "suspect"),
        silent=status.silent,
    )


def _met(client: Client, began_ms: float, ended_ms: float) -> Answer:
    """Build a probe result from a node's handshake. The node read its clock between the two given times."""
    welcome = client.welcome
    ahead_ms = round(welcome.now_ms - (began_ms + ended_ms) / 2) if welcome.now_ms else None
    return Answer(
        node=welcome.member.incarnation.node.hex(),
        name=welcome.member.name,
        version=welcome.member.version,
        ahead_ms=ahead_ms,
        within_ms=round((ended_ms - began_ms) / 2) + 1,
    )
