"""Choose a node's public address, resolve host names, and probe whether anything listens at an endpoint.

Host names are resolved in the event loop's thread pool and not by libzmq. A slow name server would block libzmq's only
I/O thread, which also sends the heartbeats.

A probe is a plain TCP connection attempt. Only a *refused* connection suggests that the listening process is gone. A
timeout or any other error proves nothing. However, a firewall can also refuse connections. For an address on this host,
the probe therefore also tries to bind a socket to the address. Binding succeeds only if nothing listens there.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Collection, Iterable, Iterator, Sequence

from zhero._model.schema.members import ProbeResult
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.sockets import has_listener, interface_addresses, new_probe_socket

from .directory import ANY_HOST, connectable_endpoint, format_endpoint, parse_endpoint, split_endpoint

PROBE_TIMEOUT_S = 1.0
LOCAL_PROBE_TIMEOUT_S = 0.25
"""The timeout for testing whether a node on this host still accepts connections."""
REFUSED_RETRY_S = 1.0
"""The delay before a refused connection is tried a second time, in case a firewall refused it only briefly."""
RESET_RETRY_S = 0.01
"""The delay before a port is probed again, if the previous connection was accepted and then reset."""
STRAGGLERS_S = 2 * RESET_RETRY_S
"""How long `check_vacant` lets its other port probes continue after one probe has found a live node.

The time is long enough to detect that a port on this host is closed, which can take two connection attempts.
"""
ROUTE_PROBE_ADDRESSES = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""IP addresses for finding this host's default route: zhero asks the system how it would reach them.

These addresses are reserved for use in documentation and belong to no real network. The system therefore always chooses
the default route for them.
"""
RESOLVED_MAX_COUNT = 100
"""The maximum number of IP addresses that are used for one host name."""


@dataclass(frozen=True, slots=True)
class PublicEndpoints:
    """The addresses that other nodes use to send messages and heartbeats to this node."""

    endpoint: str
    heartbeat_endpoint: str
    advertised: bool


def public_endpoints(
    inbox: str, heartbeat_endpoint: str, advertise: str | None, seeds: Iterable[str]
) -> PublicEndpoints:
    """Return the addresses that other nodes should use to send messages and heartbeats to this node.

    Args:
        inbox: The endpoint to which the socket for messages is bound.
        heartbeat_endpoint: The endpoint to which the socket for heartbeats is bound.
        advertise: The configured address for messages, or None. Heartbeats use its port plus one. If its port is 0,
            only its host is used, with the ports of the bound sockets.
        seeds: The endpoints of the nodes to join, with host names already resolved.
    """
    host, port = split_endpoint(inbox)
    _, heartbeat_port = split_endpoint(heartbeat_endpoint)
    if advertise is not None:
        advertised_host, advertised_port = split_endpoint(advertise)
        if advertised_port:
            port, heartbeat_port = advertised_port, advertised_port + 1
        return PublicEndpoints(
            format_endpoint(advertised_host, port), format_endpoint(advertised_host, heartbeat_port), True
        )
    if host in ANY_HOST:
        host = _own_address(host, seeds)
    return PublicEndpoints(format_endpoint(host, port), format_endpoint(host, heartbeat_port), False)


def _own_address(bound: str, seeds: Iterable[str]) -> str:
    """Choose the IP address that other hosts should use for a node that listens on the wildcard address `bound`."""
    # In order of preference: the local address of the route to the first remote seed, the local address of the default
    # route, any routable address of this host, and the loopback address.
    remote_hosts = [
        address[0] for address in map(parse_endpoint, seeds) if address is not None and not is_loopback(address[0])
    ]
    families = (socket.AF_INET6, socket.AF_INET) if bound == "::" else (socket.AF_INET,)
    for target in (*remote_hosts[:1], *(ROUTE_PROBE_ADDRESSES[family] for family in families)):
        family = socket.AF_INET6 if ":" in target else socket.AF_INET
        if family in families:
            local_address = _address_towards(target, family)
            if local_address is not None:
                return local_address
    return next((address for family in families for address in _addresses(family)), ANY_HOST[bound])


def _addresses(family: socket.AddressFamily) -> Iterator[str]:
    """Return the addresses of this host's interfaces that other hosts can reach."""
    return filter(_is_routable, interface_addresses(family))


def _is_routable(address: str) -> bool:
    """Return whether other hosts can use this IP address: it is not a loopback, wildcard or link-local address."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    return not (parsed.is_loopback or parsed.is_link_local or parsed.is_unspecified)


def _address_towards(host: str, family: socket.AddressFamily) -> str | None:
    """Return the local IP address that this machine would use to connect to `host`.

    Return None if there is no route, or if other machines cannot use that address. The function only connects a UDP
    socket, which sends no packet.
    """
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((host, 9))
            address: str = sock.getsockname()[0]
    except OSError:
        return None
    return address if _is_routable(address) else None


def is_ip(host: str) -> bool:
    """Return whether `host` is an IP address and not a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback address."""
    return host == "localhost" or (is_ip(host) and ipaddress.ip_address(host).is_loopback)


def reaches_listener(endpoint: str, bound: str) -> bool:
    """Return whether a connection to `endpoint` reaches the socket of this host that is bound to `bound`."""
    host, port = split_endpoint(endpoint)
    bound_host, bound_port = split_endpoint(bound)
    if not is_ip(host) or port != bound_port:
        return False
    if bound_host not in ANY_HOST:
        return is_ip(bound_host) and ipaddress.ip_address(host) == ipaddress.ip_address(bound_host)
    return (bound_host == "::" or ":" not in host) and _is_local(host)


def _is_local(host: str) -> bool:
    """Return whether the IP address `host` belongs to this host."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return is_loopback(host) or _address_towards(host, family) == str(ipaddress.ip_address(host))


async def resolve(endpoint: str) -> list[str]:
    """Resolve an endpoint's host, and return one endpoint per IP address.

    Raises:
        OSError: The name does not resolve at present.
    """
    host, port = split_endpoint(endpoint)
    if is_ip(host) or host in ANY_HOST:
        return [connectable_endpoint(endpoint)]
    address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    hosts = [str(address[0]) for _, _, _, _, address in address_infos]
    return [format_endpoint(host, port) for host in list(dict.fromkeys(hosts))[:RESOLVED_MAX_COUNT] if is_ip(host)]


async def is_refused(endpoint: str, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
    """Return whether every address of the endpoint refuses a TCP connection within the timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            resolved = await resolve(endpoint)
            answers = [await _refuses(address) for address in resolved]
    except OSError, TimeoutError:
        return False
    return bool(answers) and all(answers)


async def probe_listener(endpoint: str, timeout_s: float = PROBE_TIMEOUT_S) -> ProbeResult:
    """Test whether a process still listens at an endpoint.

    Return GONE if it is certain that nothing listens there. Return REFUSED if the connection was refused, but a
    firewall may be the cause. Otherwise return UNKNOWN.
    """
    if not await is_refused(endpoint, timeout_s):
        return ProbeResult.UNKNOWN
    return ProbeResult.GONE if can_bind_locally(endpoint) else ProbeResult.REFUSED


async def is_vacant(endpoint: str, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
    """Return whether no process listens at the endpoint any more."""
    listener = await probe_listener(endpoint, timeout_s)
    # The refusal might come from a firewall that blocks the port only briefly, so probe a second time.
    if listener is ProbeResult.REFUSED:
        await asyncio.sleep(REFUSED_RETRY_S)
        return await probe_listener(endpoint, timeout_s) is not ProbeResult.UNKNOWN
    return listener is ProbeResult.GONE


def can_bind_locally(endpoint: str) -> bool:
    """Return whether a socket of this host can bind the endpoint, which proves that no process listens there."""
    host, port = split_endpoint(connectable_endpoint(endpoint))
    return is_ip(host) and _is_local(host) and has_listener(host, port) is False


async def _refuses(endpoint: str) -> bool:
    """Return True if the endpoint refuses a TCP connection, or False if it accepts a connection and sends data.

    Connect again if a connection is closed before any data arrives.
    """
    host, port = split_endpoint(endpoint)
    loop = asyncio.get_running_loop()
    # An accepted connection alone does not prove that the process is alive. A killed process loses its listening socket
    # last, so the system can briefly still accept connections for it. A live libzmq socket always sends a greeting.
    while True:
        with new_probe_socket(host) as sock:
            try:
                await loop.sock_connect(sock, (host, port))
                if await loop.sock_recv(sock, 1):
                    return False
            except ConnectionRefusedError:
                return True
            except ConnectionError:  # accepted by a listener that has closed since
                pass
        await asyncio.sleep(RESET_RETRY_S)


async def check_vacant(
    endpoints: Sequence[str], timeout_s: float, sufficient: Collection[str] = ()
) -> list[bool | None]:
    """Probe all endpoints concurrently, to find those at which no process is listening.

    Args:
        sufficient: If a process seems to listen at any of these endpoints, all unfinished probes are cancelled
            `STRAGGLERS_S` seconds later.

    Returns:
        One value for each endpoint: True if no process listens there, False if a process may be listening, or None if
            the probe was cancelled.
    """
    results: list[bool | None] = [None] * len(endpoints)
    limit = asyncio.timeout(None)

    async def check(index: int, endpoint: str) -> None:
        results[index] = await is_vacant(endpoint, timeout_s)
        if not results[index] and endpoint in sufficient and limit.when() is None:
            limit.reschedule(asyncio.get_running_loop().time() + STRAGGLERS_S)

    with contextlib.suppress(TimeoutError):
        async with limit, asyncio.TaskGroup() as group:
            for index, endpoint in enumerate(endpoints):
                group.create_task(check(index, endpoint))
    return results
