"""The IP addresses of this host's network interfaces."""

import ipaddress
import socket
import sys
from collections.abc import Iterator


def interface_addresses(family: socket.AddressFamily) -> Iterator[str]:
    """Yield the addresses that the system lists, in the order of its interfaces.

    Windows lists none, and only Linux lists IPv6 addresses. An interface has at most one IPv4 address in the list.
    """
    for _, name in socket.if_nameindex():
        yield from _ipv4_addresses(name) if family is socket.AF_INET else _ipv6_addresses(name)


def _ipv4_addresses(interface: str) -> list[str]:
    if sys.platform == "win32":
        return []
    import fcntl

    request = 0x8915 if sys.platform == "linux" else 0xC0206921  # SIOCGIFADDR
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            answer = fcntl.ioctl(sock, request, interface.encode()[:15].ljust(40, b"\0"))
        except OSError:  # the interface has no IPv4 address
            return []
    return [socket.inet_ntoa(answer[20:24])]


def _ipv6_addresses(interface: str) -> list[str]:
    try:
        with open("/proc/net/if_inet6", encoding="ascii") as file:
            rows = [line.split() for line in file]
    except OSError:
        return []
    return [str(ipaddress.IPv6Address(int(row[0], 16))) for row in rows if row[-1] == interface]
