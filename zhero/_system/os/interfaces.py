"""The IP addresses of this host's network interfaces."""

import socket

import psutil


def interface_addresses(family: socket.AddressFamily) -> list[str]:
    """Return the addresses of one family, in the order of the interfaces."""
    return [each.address for addresses in psutil.net_if_addrs().values() for each in addresses if each.family == family]
