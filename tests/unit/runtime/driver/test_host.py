"""A node knows whether its program starts again with its journal, and warns if SIGTERM would kill its jobs."""

import signal
import sys

import pytest

from zhero._runtime.driver.host import Host
from zhero._runtime.settings.resolve import resolve


@pytest.mark.parametrize(
    ("is_server", "file_system", "variables", "settings", "expected"),
    [
        (True, "ext4", {}, {}, True),
        (False, "ext4", {}, {}, False),
        (True, "overlay", {}, {}, False),
        (True, "overlay", {}, {"durable_disk": True}, True),
        (True, "ext4", {"DYNO": "web.1"}, {}, False),
    ],
)
def test_only_a_server_that_keeps_its_disk_will_restart(
    tmp_path, monkeypatch, is_server, file_system, variables, settings, expected
):
    monkeypatch.setattr("zhero._runtime.discovery.surroundings.file_system_type", lambda folder: file_system)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    host = Host()
    host.is_server = is_server
    assert host.will_restart(resolve(data_dir=tmp_path, **settings)) is expected


@pytest.mark.parametrize(
    ("is_server", "handler", "warns"),
    [(True, signal.SIG_DFL, True), (True, print, False), (False, signal.SIG_DFL, False)],
)
def test_unknown_server_without_a_signal_handler_gets_a_warning(monkeypatch, caplog, is_server, handler, warns):
    monkeypatch.setattr("zhero._runtime.driver.host.is_test", lambda: False)
    monkeypatch.setattr(signal, "getsignal", lambda number: handler)
    monkeypatch.delitem(sys.modules, "uvicorn.server", raising=False)
    host = Host()
    host.is_server = is_server
    host.prepare_graceful_stop()
    assert ("no handler for SIGTERM" in caplog.text) is warns
