"""The Flask extension starts its node on the first request, and runs jobs in the application context."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask, current_app

import zhero
from zhero.flask import Zhero


@zhero.task
def shop() -> str:
    return str(current_app.config["SHOP"])


def make() -> tuple[Flask, Zhero]:
    app = Flask("shop")
    app.config.update(SHOP="garden", ZHERO={"workers": 2})
    extension = Zhero(tasks=[shop])
    extension.init_app(app)

    @app.get("/")
    def ask() -> str:
        return str(extension.node.enqueue_sync(shop).result_sync(10))

    return app, extension


def test_job_runs_in_the_application_context() -> None:
    app, extension = make()
    assert extension.node.state == "new"
    assert extension.node.settings.workers == 2
    try:
        assert app.test_client().get("/").text == "garden"
        assert app.extensions["zhero"] is extension
    finally:
        extension.node.stop()


def test_concurrent_first_requests_all_find_a_started_node() -> None:
    app, extension = make()
    try:
        with ThreadPoolExecutor(8) as threads:
            answers = list(threads.map(lambda _: app.test_client().get("/").text, range(8)))
        assert answers == ["garden"] * 8
    finally:
        extension.node.stop()


def test_using_the_node_before_init_app_raises_a_helpful_error() -> None:
    with pytest.raises(zhero.NotRunning, match="init_app"):
        _ = Zhero(tasks=[shop]).node
