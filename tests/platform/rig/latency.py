"""A network link that delays frames. It uses two tap devices, because many kernels lack `netem`."""

import contextlib
import fcntl
import os
import queue
import struct
import threading
import time

TUNSETIFF = 0x400454CA
IFF_TAP_WITHOUT_HEADER = 0x1002


def delayed_link(one, other, delay_s, exempt_mac):
    """Create two connected interfaces. Frames from or to `exempt_mac` pass without delay."""
    exempt = bytes.fromhex(exempt_mac.replace(":", ""))
    ends = [_open_tap(one), _open_tap(other)]
    for source, target in (ends, ends[::-1]):
        frames = queue.SimpleQueue()
        threading.Thread(target=_receive, args=[source, frames, delay_s, exempt], daemon=True).start()
        threading.Thread(target=_deliver, args=[frames, target], daemon=True).start()


def _open_tap(name):
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TAP_WITHOUT_HEADER))
    return descriptor


def _receive(source, frames, delay_s, exempt):
    while frame := os.read(source, 2048):
        frames.put((time.monotonic() + (0 if exempt in (frame[:6], frame[6:12]) else delay_s), frame))


def _deliver(frames, target):
    while True:
        due, frame = frames.get()
        time.sleep(max(0, due - time.monotonic()))
        with contextlib.suppress(OSError):  # the interface is down
            os.write(target, frame)
