"""A network link that delays frames. It uses two tap devices, because many kernels lack `netem`.

A separate process with real-time priority forwards the frames. A real network does not compete with the servers for CPU
time, whereas a starved link would delay frames by seconds on a busy machine.
"""

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque

TUNSETIFF = 0x400454CA
IFF_TAP_WITHOUT_HEADER = 0x1002
FRAME_MAX_BYTES = 2048


def delayed_link(one, other, delay_s, exempt_mac):
    """Create two connected interfaces. Frames from or to `exempt_mac` pass without delay.

    The forwarding process ends with the sandbox's process namespace.
    """
    ends = [_open_tap(one), _open_tap(other)]
    arguments = [*map(str, ends), str(delay_s), exempt_mac]
    process = subprocess.Popen([sys.executable, "-I", __file__, *arguments], pass_fds=ends)
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(process.pid, os.SCHED_FIFO, os.sched_param(1))
    for end in ends:
        os.close(end)


def _open_tap(name):
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TAP_WITHOUT_HEADER))
    return descriptor


def _forward(one, other, delay_s, exempt):
    delayed = deque()  # the due time, the target and the frame, in the order of the due times
    while True:
        timeout_s = max(0, delayed[0][0] - time.monotonic()) if delayed else None
        for source in select.select([one, other], [], [], timeout_s)[0]:
            frame, target = os.read(source, FRAME_MAX_BYTES), other if source == one else one
            if exempt in (frame[:6], frame[6:12]):
                _write(target, frame)
            else:
                delayed.append((time.monotonic() + delay_s, target, frame))
        while delayed and delayed[0][0] <= time.monotonic():
            _write(*delayed.popleft()[1:])


def _write(target, frame):
    with contextlib.suppress(OSError):  # the interface is down
        os.write(target, frame)


if __name__ == "__main__":
    _forward(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), bytes.fromhex(sys.argv[4].replace(":", "")))
