"""The tools around Celery: health checks, Sentry, django-structlog, test fixtures, extensions and revocation."""

import functools
import json
import socket
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import celery
import pytest
from celery import Celery, Task, bootsteps
from celery.schedules import crontab

import zhero
import zhero.celery
from tests.support.celery_rig import get
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.seeds import variants
from tests.support.web_server import TIMEOUT_S, environment
from zhero._integrations.celery import revocation
from zhero._integrations.celery.schedules import define_schedules
from zhero.testing import TestNode

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


@pytest.fixture
def app():
    """An application whose tasks run in threads of the test's process."""
    with Celery("threads", broker="zhero://", backend="cache+memory://") as app:
        app.conf.worker_pool = "threads"
        app.task = functools.partial(app.task, shared=False)
        for name in [name for name in app.tasks if not name.startswith("celery.")]:
            app.tasks.unregister(name)  # Celery shares the tasks of earlier tests with every new application.
        app.set_default()
        yield app


@pytest.fixture
def start(app):
    nodes = []

    def start(reference=app, **settings):
        nodes.append(zhero.celery.node(reference, **settings))
        nodes[-1].start()
        return nodes[-1]

    yield start
    for node in nodes:
        node.stop(0)


def echo(value=None):
    return value


@pytest.mark.release
def test_node_with_the_default_name_replies_under_the_name_of_its_host(app, start):
    host = f"celery@{socket.gethostname()}"
    node = start(name="other")
    assert app.control.ping([host]) == []
    node.stop(0)
    node = start()
    assert app.control.inspect([host]).ping() == {host: {"ok": "pong"}}
    assert app.control.ping([f"celery@{node.name}"]) == [{f"celery@{node.name}": {"ok": "pong"}}]
    assert app.control.ping([host[:-1]]) == []


@pytest.mark.release
def test_application_can_be_named_in_the_dotted_form(app, start, monkeypatch):
    task = app.task(name="echo")(echo)
    monkeypatch.setitem(sys.modules, "worker", SimpleNamespace(celery=app, __spec__=None))
    start("worker.celery")
    assert get(task.delay(1)) == 1
    with pytest.raises(zhero.ConfigError, match=r"cannot load a Celery application from worker\.typo"):
        zhero.celery.node("worker.typo")


@pytest.mark.release
def test_only_the_task_with_its_own_strategy_fails(app, start, caplog):
    class InBatches(Task):
        Strategy = "batches:strategy"

    class Probe(bootsteps.StartStopStep):
        pass

    app.steps["worker"].add(Probe)
    batched, plain = app.task(name="batched", base=InBatches)(echo), app.task(name="plain")(echo)
    start()
    assert "task batched cannot run on zhero, because it has its own Strategy" in caplog.text
    assert "the boot steps Probe (move their code to" in caplog.text
    with pytest.raises(zhero.ConfigError, match=r"own Strategy.*move_queues"):
        get(batched.delay(1))
    assert get(plain.delay(1)) == 1


@pytest.mark.parametrize(
    ("version", "nowfun", "hours", "message"),
    [
        ((5, 6), lambda: datetime.now(ZoneInfo("Asia/Tokyo")), [23], ""),
        ((5, 6), lambda: datetime.now(timezone(timedelta(hours=9))), [23], ""),
        ((5, 6), lambda: datetime.now(timezone(timedelta(hours=5.5))), [], "does not run"),
        ((5, 7), lambda: datetime.now(ZoneInfo("Asia/Tokyo")), [8], "Celery 5.7 ignores the time zone of nowfun"),
        ((5, 7), lambda: datetime.now(UTC) + timedelta(hours=9), [], "does not run"),
    ],
)
@pytest.mark.anyio
async def test_nowfun_works_as_in_celery_or_is_refused(app, monkeypatch, caplog, version, nowfun, hours, message):
    sent = []
    monkeypatch.setattr(celery, "VERSION", version)
    monkeypatch.setattr(app, "send_task", lambda *_, **__: sent.append(zhero.current().planned_at))
    app.conf.beat_schedule = {"daily": {"task": "report", "schedule": crontab(0, 8, nowfun=nowfun)}}
    async with TestNode(define_schedules(app), now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await node.advance(timedelta(days=1))
    assert [at.astimezone(UTC).hour for at in sent] == hours
    assert message in caplog.text if message else "nowfun" not in caplog.text


@pytest.mark.release
@pytest.mark.anyio
async def test_schedule_retries_a_failed_send(app, monkeypatch):
    attempts = []

    def send_task(*_, **__):
        attempts.append(zhero.current().attempt)
        if len(attempts) == 1:
            raise ConnectionError

    monkeypatch.setattr(app, "send_task", send_task)
    app.conf.beat_schedule = {"daily": {"task": "report", "schedule": crontab(0, 8)}}
    async with TestNode(define_schedules(app), now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await node.advance(timedelta(days=1))
    assert attempts == [1, 2]


@pytest.mark.parametrize(
    "revoked_at_hours", variants([[0], [0, 2], [0, 4], [0, 4, 6], [0, 23], [0, 23, 25]], in_ci=[[0, 4]])
)
def test_each_revocation_applies_for_three_hours(monkeypatch, revoked_at_hours):
    started_at_s, hour = time.time(), 0
    monkeypatch.setattr(revocation, "time", SimpleNamespace(time=lambda: started_at_s + 3_600 * hour))
    monkeypatch.setattr("zhero.testing.DURATION_MAX_MS", revocation.REMEMBERED_S * 1_000)  # Let the outcomes expire.
    node = TestNode([revocation.revoked])
    node.start()

    def is_revoked_at(later):
        nonlocal hour
        node.advance_sync(timedelta(hours=later - hour))
        hour = later
        return revocation.is_revoked(node, ["key"])

    try:
        for at in revoked_at_hours:
            is_revoked_at(at)
            revocation.record(node, "key")
        assert [is_revoked_at(at + offset) for offset in (0, 2.9, 4.1)] == [True, True, False]
    finally:
        node.stop(0)


@pytest.mark.release
def test_revocation_lasts_if_it_is_checked_while_its_job_waits():
    node = TestNode([revocation.revoked])
    node.start()
    try:
        node.enqueue_sync(revocation.revoked, id="revoked key", run_in="1m")
        assert revocation.is_revoked(node, ["key"])
        node.advance_sync(timedelta(hours=2.9))
        assert [revocation.is_revoked(node, [key]) for key in ("key", "other")] == [True, False]
    finally:
        node.stop(0)


MIXED = """
import sys, zhero, zhero.celery
from celery import Celery
app = Celery("shop", broker="zhero://")
app.conf.worker_pool = "threads"
app.set_default()
@app.task(name="remind")
def remind(): ...
hub = zhero.celery.node(app, name=sys.argv[1], workers=0, data_dir=sys.argv[1])
"""


@pytest.mark.release
def test_revocation_finds_the_jobs_of_the_previous_release(tmp_path):
    send, left = "[remind.apply_async(countdown=n).id for n in (0, 0, 600, 600)]", "len(await hub.all_jobs('remind'))"
    with Deployment(tmp_path, MIXED) as deployment:
        old = deployment.start(PREVIOUS, "old")
        new = deployment.start(CURRENT, "new")
        new.wait_until("len(hub.members()) == 2")
        ids = old(f"asyncio.to_thread(lambda: {send})")
        new(f"asyncio.to_thread(app.control.revoke, {ids[::2]})")
        assert new(left) == 2
        old.stop()
        new.wait_until(f"len(hub.members()) == 1 and {left} == 2")
        new(f"asyncio.to_thread(app.control.revoke, {ids[1::2]})")
        assert new(left) == 0


MONITORED = """
import json, time, django, sentry_sdk, structlog, zhero.celery
from celery import Celery
from django.conf import settings
from django_structlog.celery.steps import DjangoStructLogInitStep
from sentry_sdk.integrations.celery import CeleryIntegration

def note(*values):
    with open("events", "a") as file:
        print(json.dumps(values), file=file)

class ToFile(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "check_in":
                note("sentry", *map(item.payload.json.get, ["monitor_slug", "status", "check_in_id"]))

def log_to_file(logger, level, event):
    note("log", *map(event.get, ["event", "request_id", "task_id"]))
    raise structlog.DropEvent

integrations = [CeleryIntegration(monitor_beat_tasks=True)]
sentry_sdk.init("http://key@sentry.invalid/1", transport=ToFile, integrations=integrations, default_integrations=False)
structlog.configure([structlog.contextvars.merge_contextvars, log_to_file])
settings.configure(INSTALLED_APPS=["django_structlog"], DJANGO_STRUCTLOG_CELERY_ENABLED=True)
django.setup()
app = Celery("shop", broker="zhero://")
app.conf.beat_schedule = {"hourly": {"task": "tick", "schedule": 3600}}
app.steps["worker"].add(DjangoStructLogInitStep)

@app.task(name="tick")
def tick():
    structlog.get_logger().info("ticking")

if __name__ == "__main__":
    node = zhero.celery.node(app, workers=1)
    node.start()
    for _ in range(2):
        node.enqueue_sync("beat:hourly", extra=True).result_sync(60)
    structlog.contextvars.bind_contextvars(request_id="request")
    print(tick.delay().id, sentry_sdk.get_isolation_scope()._name)
    while node.all_jobs_sync("tick"):
        time.sleep(0.02)
    node.stop()
"""


@pytest.mark.release
def test_sentry_monitors_the_schedule_and_structlog_follows_a_request(tmp_path):
    (tmp_path / "shop.py").write_text(MONITORED)
    options = {"cwd": tmp_path, "env": environment(tmp_path), "timeout": TIMEOUT_S}
    run = subprocess.run([sys.executable, "shop.py"], **options, capture_output=True, text=True)
    assert (run.returncode, "no effect" in run.stderr) == (0, False), run.stderr
    task_id, scope = run.stdout.split()
    events = [json.loads(line) for line in (tmp_path / "events").read_text().splitlines()]
    check_ins = {}
    for _, slug, status, check_in in (event for event in events if event[0] == "sentry"):
        check_ins.setdefault(check_in, []).append((slug, status))
    assert list(check_ins.values()) == [[("hourly", "in_progress"), ("hourly", "ok")]] * 2
    assert scope != "celery-beat"
    logged = [event[1] for event in events if event[2:] == ["request", task_id]]
    assert logged == ["task_started", "ticking", "task_succeeded"]


FIXTURE_TESTS = """
import pytest
from celery import shared_task
from kombu.exceptions import OperationalError

@shared_task
def add(x, y):
    return x + y

@pytest.fixture
def celery_worker_parameters(celery_app):
    celery_app.conf.broker_transport_options = {"polling_interval": 0.01}
    with pytest.raises(OperationalError, match="NotReached"):
        add.delay(0, 0)
    yield {}
    with pytest.raises(OperationalError, match="NotReached"):
        add.delay(0, 0)

@pytest.fixture
def celery_config():
    return {"task_publish_retry": False}

def test_add(depends_on_current_app, celery_worker):
    assert add.delay(2, 3).get(10, interval=0.01) == 5
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("variable", "output"),
    [
        ("CELERY_BROKER_URL", "1 passed"),
        pytest.param("CELERY_BROKER_WRITE_URL", "unset CELERY_BROKER_READ_URL and", marks=pytest.mark.release),
    ],
)
def test_celerys_worker_fixture_does_not_hang(tmp_path, variable, output):
    (tmp_path / "test_add.py").write_text(FIXTURE_TESTS)
    variables = {**environment(tmp_path), variable: "zhero://", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "celery.contrib.pytest"]
    run = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert output in run.stdout
    assert (run.returncode == 0) is (output == "1 passed"), run.stdout
