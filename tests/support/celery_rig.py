"""Run the Celery application in `celery_shop/` with `zhero run --celery`, and send it tasks from the test's process."""

from __future__ import annotations

import json
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import zhero
import zhero.celery
from tests.support.json_lines import read_complete_lines
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S
from zhero._api.client.session import close_sessions

SOURCE = Path(__file__).with_name("celery_shop")


class Shop(SimpleNamespace):
    """The names of the application's module, and the nodes that run it."""

    def start(self, name: str, *options: str, **settings: object) -> subprocess.Popen[bytes]:
        """Start a node with these Celery settings, and wait until it is ready."""
        ready = len(self.events("worker_ready"))
        command = [sys.executable, "-m", "zhero", "run", "--celery", "shop:app", "--name", name, "--no-data", *options]
        variables = {**os.environ, **self.variables, "SHOP_SETTINGS": json.dumps(settings)}
        with (self.FOLDER / f"{name}.log").open("w") as log:
            self.nodes.append(subprocess.Popen(command, cwd=SOURCE, env=variables, stderr=log))
        until_sync(lambda: len(self.events("worker_ready")) > ready or self.nodes[-1].poll() is not None)
        assert self.nodes[-1].poll() is None, self.log(name)
        return self.nodes[-1]

    def log(self, name: str) -> str:
        return (self.FOLDER / f"{name}.log").read_text()

    def events(self, kind: str = "") -> list[list[Any]]:
        """Return the values of each event of a kind, or all events with their kinds."""
        rows = read_complete_lines(self.FOLDER / "events")
        return [row[1:] for row in rows if row[0] == kind] if kind else rows

    def release(self, name: str) -> None:
        (self.FOLDER / name).touch()

    def finished(self, result: Any) -> zhero.JobView:
        """Wait until the job of a Celery result has finished, and return it with its attempts."""
        hub = zhero.get_hub()

        def find() -> list[zhero.JobView]:
            views = hub.search_sync(result.id).values()
            return [view for view in views if view.ended_at and view.params.get("_celery_id") == result.id]

        return hub.job_sync(until_sync(find)[0].id)

    def use(self, monkeypatch: pytest.MonkeyPatch) -> Shop:
        """Make the test's process a sender of this application."""
        for name, value in self.variables.items():
            monkeypatch.setenv(name, value)
        self.app.set_current()
        self.app.set_default()
        return self


def get(result: Any, **options: Any) -> Any:
    return result.get(TIMEOUT_S, interval=0.02, **options)


@contextmanager
def shop_in(folder: Path, runtime_dir: Path) -> Iterator[Shop]:
    """Load the application with a folder for its results and events. Its nodes are killed at the end."""
    from celery import signals

    variables = {"SHOP_FOLDER": str(folder), "ZHERO_RUNTIME_DIR": str(runtime_dir), "ZHERO_CLUSTER": "shop"}
    (folder / "events").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_FOLDER", str(folder))
        names = runpy.run_path(str(SOURCE / "shop.py"), run_name="shop")
        shop = Shop(**names, variables=variables, nodes=[])
        patch.setitem(sys.modules, "shop", shop)
        shop.__name__ = "shop"
        shop.app.finalize()
    shop.app.AsyncResult("none").state  # noqa: B018  # Create the tables before several processes try to.
    try:
        yield shop
    finally:
        close_sessions()
        for node in shop.nodes:
            node.send_signal(signal.SIGKILL)
            node.wait()
        for name in signals.__all__:
            getattr(signals, name).disconnect(shop.record_signal)
        shop.app.close()
