"""The Flask extension starts its node on the first request, and runs jobs in the application context."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from flask import Flask, current_app

import zhero
from zhero.flask import Zhero
from zhero.testing import override_node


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


def create_app(extension: Zhero, name: str, workers: int = 2) -> Flask:
    app = Flask("shop")
    app.config.update(SHOP=name, ZHERO={"workers": workers})
    extension.init_app(app)
    app.add_url_rule("/", "ask", lambda: shop.enqueue_sync().result_sync(10))
    return app


def test_factory_that_runs_again_keeps_one_node() -> None:
    extension = Zhero(tasks=[shop])
    nodes: list[zhero.Node] = []
    try:
        for name, workers in [("garden", 2), ("books", 2), ("toys", 3)]:
            assert create_app(extension, name, workers).test_client().get("/").text == name
            nodes.append(extension.node)
        assert nodes[0] is nodes[1]
        assert (nodes[0].state, nodes[2].settings.workers) == ("closed", 3)
        extension.node.stop()
        assert create_app(extension, "tools", 3).test_client().get("/").text == "tools"
    finally:
        for node in [*nodes, extension.node]:
            node.stop()


@pytest.mark.parametrize("is_shared", [True, False], ids=["one extension", "an extension for each application"])
def test_test_node_ignores_the_application_of_an_earlier_test(is_shared: bool) -> None:
    earlier = Zhero(tasks=[shop])
    client = create_app(earlier, "garden").test_client()
    running = earlier.node
    try:
        assert client.get("/").text == "garden"
        with override_node(inline=True):
            extension = earlier if is_shared else Zhero(tasks=[shop])
            assert create_app(extension, "books", 3).test_client().get("/").text == "books"
    finally:
        running.stop()


def test_test_node_follows_the_factory_and_runs_middleware_once() -> None:
    runs: list[str] = []

    def record() -> nullcontext[None]:
        runs.append(current_app.config["SHOP"])
        return nullcontext()

    extension = Zhero(tasks=[shop], middleware=[record])
    with override_node(inline=True):
        for name in ("garden", "books"):
            create_app(extension, name).test_client().get("/")
        create_app(extension, "toys")
        shop.enqueue_sync()  # without a request
    assert runs == ["garden", "books", "toys"]


def test_job_that_calls_the_factory_changes_nothing() -> None:
    @zhero.task
    def call_factory() -> None:
        create_app(extension, "other")

    extension = Zhero(tasks=[shop, call_factory])
    client = create_app(extension, "garden").test_client()
    try:
        client.get("/")
        call_factory.enqueue_sync().result_sync(10)
        assert client.get("/").text == "garden"
    finally:
        extension.node.stop()


def test_error_about_several_nodes_names_the_fixture(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_VERSION", pytest.__version__)
    extensions = [make()[1], make()[1]]
    try:
        for extension in extensions:
            extension.node.start()
        with pytest.raises(zhero.NotBound, match=r"2 nodes are running.*zhero_inline"):
            shop.enqueue_sync()
    finally:
        for extension in extensions:
            extension.node.stop()
