"""Operations on TCP sockets, and the addresses of this host.

See Linux's tcp(7) and socket(7), and Winsock's "Using SO_REUSEADDR".
"""

import contextlib
import errno
import functools
import socket
import struct
import sys
from array import array

import psutil

_ATTACH_FILTER, _DETACH_FILTER = 26, 27
"""Linux's `SO_ATTACH_FILTER` and `SO_DETACH_FILTER`, which the `socket` module does not define."""
_DROP_ALL = struct.pack("HBBI", 0x06, 0, 0, 0)
"""A BPF program with one instruction, "return 0", which drops every packet."""
_INFO_BYTES, _RECEIVED_OFFSET = 136, 128
"""Size of Linux's `struct tcp_info` up to and including `tcpi_bytes_received`, and the offset of that field."""
_TCP_MAXRT, _SIO_TCP_INITIAL_RTO = 5, 0x98000011
_NO_SYN_RETRANSMISSIONS = struct.pack("HBx", 0xFFFF, 0xFE)
"""Winsock's `TCP_INITIAL_RTO_PARAMETERS`, with the round-trip time left unspecified."""


def has_listener(host: str, port: int) -> bool | None:
    """Return whether a socket of this host listens at an IP address and port. An empty `host` means any IPv4 address.

    Return None if the address cannot be bound for another reason, for example because it belongs to another host.
    Connections that are closing do not count, because they do not keep libzmq from binding either.
    """
    is_taken = _is_taken(host, port)
    if is_taken is False and sys.platform != "linux":
        # Other systems let a socket bind one address while another socket listens on all addresses.
        return any(_is_taken(wildcard, port) for wildcard in (("::",) if ":" in host else ("0.0.0.0", "::")))
    return is_taken


def _is_taken(host: str, port: int) -> bool | None:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as sock:
            # On Linux, this option also lets another process bind the port during the test. Windows ignores closing
            # connections without it, and with it would take the address from its listener.
            if sys.platform != "win32":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((host, port))
    except OSError as error:
        # Windows denies access to a port that libzmq has bound exclusively.
        is_denied = sys.platform == "win32" and error.errno in (errno.EACCES, errno.WSAEACCES)
        return True if error.errno == errno.EADDRINUSE or is_denied else None
    return False


def new_probe_socket(host: str) -> socket.socket:
    """Return a non-blocking socket whose attempt to connect to the IP address `host` fails at the first refusal."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    sock.setblocking(False)
    if sys.platform == "win32":
        import ctypes
        from ctypes import wintypes

        # Windows repeats a refused attempt for two seconds, which is longer than a probe waits. Versions from before
        # 2017 reject this request. There the probe times out, and a dead node is noticed by its missing heartbeats.
        request = wintypes.DWORD(_SIO_TCP_INITIAL_RTO), _NO_SYN_RETRANSMISSIONS, len(_NO_SYN_RETRANSMISSIONS)
        no_reply = None, 0, ctypes.byref(wintypes.DWORD())
        ctypes.WinDLL("ws2_32").WSAIoctl(ctypes.c_size_t(sock.fileno()), *request, *no_reply, None, None)
    return sock


@functools.cache
def accepts_retransmission_limit() -> bool:
    """Return whether `zmq.TCP_MAXRT` can be set. libzmq closes every new connection if the system rejects the limit."""
    if sys.platform == "win32":
        try:
            with socket.socket() as sock:
                sock.setsockopt(socket.IPPROTO_TCP, _TCP_MAXRT, 1)
        except OSError:  # Wine does not have the option.
            return False
    return True


def drop_connection_attempts(listener: socket.socket, is_dropping: bool) -> None:
    """Begin or cease to drop, without a refusal, the packets that would open a connection. Only Linux can do that."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # The kernel has no socket filters, or no filter was attached.
            if is_dropping:
                instructions = array("B", _DROP_ALL)
                address, _ = instructions.buffer_info()
                listener.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HL", 1, address))
            else:
                listener.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)


def received_bytes(connection: socket.socket) -> int | None:
    """Return the total bytes that a connection has received, or None if that is unknown. Only Linux reports it."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, struct.error):  # An old kernel returns a shorter structure.
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
            return int(struct.unpack_from("=Q", info, _RECEIVED_OFFSET)[0])
    return None


# --- interfaces -------------------------------------------------------------------------------------------------------


def interface_addresses(family: socket.AddressFamily) -> list[str]:
    """Return the addresses of one family, in the order of the interfaces."""
    return [each.address for addresses in psutil.net_if_addrs().values() for each in addresses if each.family == family]
