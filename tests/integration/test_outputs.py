"""Tests that a live node's outputs contain no sensitive values, and that user text in them is escaped."""

from __future__ import annotations

import asyncio
import datetime
import io
import json
import logging
import secrets
from collections.abc import Iterator
from typing import Annotated, Any
from urllib.parse import quote_plus
from wsgiref.util import setup_testing_defaults

import pytest
import sentry_sdk
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.transport import Transport

import zhero
import zhero.web
from tests.support.seeds import variants
from zhero._cli.main import main
from zhero.opentelemetry import Tracing
from zhero.sentry import Sentry

pytestmark = pytest.mark.anyio
PATIENCE_S = 30.0
Token = Annotated[str, zhero.Limit(running=1)]


@pytest.fixture(autouse=True)
def cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_CLUSTER", "outputs-test")


@pytest.fixture
def envelopes() -> Iterator[list[str]]:
    sent: list[str] = []

    class Memory(Transport):
        def capture_envelope(self, envelope: Any) -> None:
            sent.append(envelope.serialize().decode())

    sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Memory, traces_sample_rate=1.0, attach_stacktrace=True)
    yield sent
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def leak(token: str) -> None:
    sentry_sdk.add_breadcrumb(message=f"using {token}", data={"url": f"/pay?token={quote_plus(token)}"})
    sentry_sdk.set_extra("credentials", {"all": [token.encode()]})
    sentry_sdk.set_tag("token", token)
    sentry_sdk.set_user({"id": token})
    with sentry_sdk.start_span(name=f"GET /pay?token={token}"):
        pass
    sentry_sdk.capture_message(f"about to fail with {token}")
    try:
        raise ExceptionGroup("several", [KeyError(token)])
    except ExceptionGroup as cause:
        error = ValueError(f"refused: {json.dumps(token)}")
        error.add_note(f"note on {token}")
        raise error from cause


def report_progress(token: str) -> bool:
    """Report progress in the first run, which lasts until it is cancelled."""
    job = zhero.current()
    job.progress(1, 2, f"checking {token}")
    return job.job_id == "waits" and not job.cancelled


@zhero.task(sensitive=("token",))
async def in_coroutine(token: Token) -> None:
    while report_progress(token):
        await asyncio.sleep(0.02)
    leak(token)


@zhero.task(sensitive=("token",))
def in_thread(token: Token) -> None:
    while report_progress(token):
        asyncio.run(asyncio.sleep(0.02))
    leak(token)


@zhero.task(sensitive=("token",), executor="process")
def in_child(token: Token) -> None:
    while report_progress(token):
        asyncio.run(asyncio.sleep(0.02))
    leak(token)


@zhero.task(sensitive=("token",), unique="token")
async def deduplicated(token: str) -> None: ...


def dashboard(node: zhero.Node, path: str) -> str:
    environ: dict[str, Any] = {
        "PATH_INFO": path,
        "wsgi.input": io.BytesIO(),
        "HTTP_AUTHORIZATION": f"Bearer {'m' * 16}",
    }
    setup_testing_defaults(environ)
    statuses: list[str] = []
    app = zhero.web.wsgi(node, allow=lambda request: True, metrics_token="m" * 16)
    body = b"".join(app(environ, lambda status, headers: statuses.append(status))).decode()
    assert statuses == ["200 OK"], (path, body)
    return body


async def command(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    await asyncio.to_thread(main, [*words])
    return "".join(capsys.readouterr())


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        in_coroutine,
        pytest.param(in_thread, marks=pytest.mark.release),
        pytest.param(in_child, marks=pytest.mark.release),
    ],
)
async def test_sensitive_value_appears_in_no_output(
    task: Any, envelopes: list[str], caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    marker = secrets.token_hex(8)
    token = f"{marker} /é"  # changes when it is put into a URL or JSON
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    caplog.set_level(logging.DEBUG, "zhero")
    outputs: dict[str, str] = {}

    async def inspect(stage: str, job_id: str) -> None:
        for words in (["jobs", "--json"], ["failed", "--json"], ["status", "--long"], ["job", job_id]):
            outputs[f"{stage} {words[0]}"] = await command(capsys, *words)
        for path in ("/api/overview", "/api/jobs", "/api/failed", "/api/tasks", "/metrics"):
            outputs[f"{stage} {path}"] = await asyncio.to_thread(dashboard, node, path)

    middleware = [Sentry(), Tracing(provider)]
    async with asyncio.timeout(2 * PATIENCE_S), zhero.Node(tasks=[task, deduplicated], middleware=middleware) as node:
        events = node.events()
        for _ in range(2):
            await deduplicated.options(run_in=3600).enqueue(token)
        first = await task.options(id="waits").enqueue(token)
        async for view in first.follow():
            if view.progress is not None:
                break
        limited = await task.enqueue(token)
        await inspect("running", first.id)
        await first.cancel()
        with pytest.raises(zhero.JobFailed) as caught:
            await limited.result()
        await inspect("failed", limited.id)
    sentry_sdk.flush()
    outputs |= {
        "error": f"{caught.value} {caught.value.remote_traceback}",
        "events": repr(events.take()),
        "log": caplog.text,
        "sentry": "".join(envelopes),
        "spans": "".join(span.to_json() for span in exporter.get_finished_spans()),
    }
    assert [name for name, text in outputs.items() if marker in text] == []
    assert "checking (hidden)" in outputs["running job"]
    for name in ("error", "events", "log", "sentry", "failed failed", "failed /api/failed"):
        assert "(hidden)" in outputs[name], name
    assert task is in_child or "note on (hidden)" in outputs["spans"]


async def test_sensitive_arguments_are_redacted_in_messages_that_a_task_logs(caplog: pytest.LogCaptureFixture) -> None:
    @zhero.task(name="logs", sensitive=("token",))
    def logs(token: str) -> None:
        node.log(f"using {token}")
        node.log(KeyError(token))

    caplog.set_level(logging.INFO, "zhero")
    async with zhero.Node(tasks=[logs]) as node:
        await (await logs.enqueue("s3cret\tkey")).result(PATIENCE_S)
        logs.run("s3cret\tkey")
        node.log("outside a job")
    assert "s3cret" not in caplog.text
    assert caplog.messages.count("using (hidden)") == caplog.messages.count("'(hidden)'") == 2
    assert "outside a job" in caplog.messages


@zhero.task(retries=1, backoff=0)
async def rejects(name: str) -> None:
    raise ValueError(name)


@zhero.task
async def echo(day: datetime.date, text: Any) -> list[Any]:
    return [type(day).__name__, text]


async def test_error_text_cannot_forge_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    async with zhero.Node(tasks=[rejects]):
        with pytest.raises(zhero.JobFailed):
            await (await rejects.enqueue("ann\x1b[2J\r\n! member declared dead\u2028")).result(PATIENCE_S)
    messages = [record.getMessage() for record in caplog.records if "ann" in record.getMessage()]
    assert len(messages) == 2
    for message in messages:
        first, *traceback = message.split("\n")
        assert r"ann\x1b[2J\r\n! member declared dead" in first
        assert all(line.isprintable() and line.startswith("  ") for line in traceback)


@pytest.mark.parametrize("text", variants(["123", "null", "é\x9b\x7f\u202e\u2066"], in_ci=["123"]))
async def test_enqueue_command_escapes_unprintable_characters_in_the_job_result(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with zhero.Node(tasks=[echo]):
        params = json.dumps({"day": "2026-03-04", "text": text})
        output = await command(capsys, "enqueue", "echo", "--wait", "--json", params)
    assert json.loads(output) == ["date", text]
    assert output.replace("\n", "").isprintable()


async def test_config_json_shows_paths_as_text(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", "/var/lib/shop")
    assert json.loads(await command(capsys, "config", "--json"))["data_dir"]["value"] == "/var/lib/shop"


async def abandon_save() -> int:
    job = zhero.current()
    saving = asyncio.ensure_future(job.save(1))
    await asyncio.sleep(0)
    saving.cancel()
    await job.save(2)
    return job.saved


@zhero.task
async def abandons_on_loop() -> int:
    return await abandon_save()


@zhero.task(executor="process")
def abandons_in_child() -> int:
    return asyncio.run(abandon_save())


@pytest.mark.parametrize("task", variants([abandons_on_loop, abandons_in_child], in_ci=[abandons_on_loop]))
async def test_cancelling_the_save_of_a_checkpoint_logs_no_error(task: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with zhero.Node(tasks=[task]), zhero.Node(tasks=[task]) as node:
        assert await (await node.enqueue(task)).result(PATIENCE_S) == 2
    assert [record for record in caplog.records if record.exc_info] == []


async def test_error_message_for_a_deeply_nested_argument_is_shortened() -> None:
    nested: list[Any] = []
    for _ in range(1_100):
        nested = [nested]
    async with zhero.Node(tasks=[echo]):
        with pytest.raises(zhero.ParamsInvalid, match="nested deeper") as caught:
            await echo.enqueue(datetime.date(2026, 3, 4), nested)
    assert str(caught.value).count("[0]") <= 12
