"""A node refuses to start if gevent or eventlet has replaced threads with greenlets."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

import zhero


@pytest.mark.parametrize(
    ("module", "check_name", "patched"),
    [
        ("gevent.monkey", "is_module_patched", "threading"),
        ("gevent.monkey", "is_module_patched", "queue"),
        ("eventlet.patcher", "is_monkey_patched", "thread"),
    ],
)
def test_node_refuses_to_start_if_threads_are_replaced_by_greenlets(
    module: str, check_name: str, patched: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**{check_name: patched.__eq__}))
    with pytest.raises(zhero.NotRunning, match=r"replaced threads with greenlets, .* `-k gthread`"):
        zhero.Node().start()


def test_gevent_is_allowed_if_threads_are_not_patched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched="socket".__eq__))
    node = zhero.Node(cluster="greenlets")
    node.start()
    node.stop()


def test_sending_is_refused_under_eventlet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched="thread".__eq__))
    with pytest.raises(zhero.NotRunning, match="eventlet has replaced threads"):
        zhero.enqueue_sync("send_email")
