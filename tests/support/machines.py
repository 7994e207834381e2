"""An imitation of a reboot that changes the host name and the device numbers."""

from __future__ import annotations

import os
import socket

import pytest


def boot(monkeypatch: pytest.MonkeyPatch, host: str, device: int, *, system: str = "mac") -> None:
    """Give this machine a host name and a device number, and make it a "mac", a "server" or a Mac's "container"."""
    birth = property(lambda status: float(status.st_ino) if system == "mac" else 0)
    file_system = "fakeowner" if system == "container" else None
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    monkeypatch.setattr(os.stat_result, "st_dev", device)
    monkeypatch.setattr(os.stat_result, "st_birthtime", birth, raising=False)
    monkeypatch.setattr("zhero._runtime.discovery.surroundings.file_system_type", lambda _: file_system)
