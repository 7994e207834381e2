"""Celery applications across crashes and deploys, with schedules, in threads, in Django, and beside another broker."""

import functools
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, chain, chord, signals
from celery.exceptions import WorkerLostError
from celery.schedules import crontab, schedule

import zhero
import zhero.celery
from tests.support.celery_rig import get, shop_in
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment, served
from zhero._integrations.celery.schedules import define_schedules
from zhero._model.codec.values import encode
from zhero._model.schema.events import JobFinished
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Failure, Status
from zhero.testing import TestNode

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


@pytest.fixture
def shop(tmp_path, own_runtime_dir, monkeypatch):
    with shop_in(tmp_path, own_runtime_dir) as shop:
        yield shop.use(monkeypatch)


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


def test_killed_node_loses_only_started_tasks_without_acks_late(shop):
    shop.start("keeper", "--workers", "0")
    victim = shop.start("victim", "--workers", "2")
    early, late = shop.hold.delay("early"), shop.hold_late.delay("late")
    until_sync(lambda: len(shop.events("hold")) == 2)
    waiting = shop.add.delay(1, 2)
    victim.send_signal(signal.SIGKILL)
    shop.start("successor")
    shop.release("late")
    assert (get(late), get(waiting)) == ("late", 3)
    with pytest.raises(WorkerLostError):
        get(early)
    assert sorted(shop.events("hold")) == [["early"], ["late"], ["late"]]
    assert shop.finished(early).state == "dead"


@pytest.mark.release
def test_failing_cleanup_at_a_stop_does_not_run_a_task_twice(shop):
    shop.start("keeper", "--workers", "0")
    old = shop.start("old", "--drain-timeout", "2")
    result = shop.bad_cleanup.delay("stop", "raise")
    until_sync(lambda: shop.events("bad_cleanup"))
    shop.start("new")
    old.terminate()
    with pytest.raises(WorkerLostError):
        get(result)
    assert shop.events("bad_cleanup") == [["stop"]]


@pytest.mark.release
def test_body_of_a_chord_runs_once_if_the_node_that_sends_it_is_killed(shop):
    shop.start("keeper", "--workers", "0")
    victim = shop.start("victim")
    shop.release("hang")
    result = chord([shop.add.s(1), shop.add.s(2)])(shop.total.s())
    assert get(result) == 3
    hub = zhero.get_hub()
    until_sync(lambda: not hub.all_jobs_sync("shop.total"))
    victim.send_signal(signal.SIGKILL)
    shop.start("successor")
    until_sync(lambda: not (hub.all_jobs_sync("celery.chord_unlock") or hub.all_jobs_sync("shop.total")))
    assert (shop.events("total"), hub.failed_jobs_sync()) == ([[[1, 2]]], {})


@pytest.mark.release
def test_graceful_stop_lets_a_chain_continue_on_another_node(shop):
    old = shop.start("old", worker_max_tasks_per_child=1)
    assert len({get(shop.leak.delay(0)) for _ in range(2)}) == 2
    result = chain(shop.hold.si("deploy"), shop.add.si(2, 3))()
    until_sync(lambda: shop.events("hold"))
    shop.start("new")
    old.terminate()
    until_sync(lambda: "draining" in shop.log("old"))
    shop.release("deploy")
    assert (get(result), old.wait(TIMEOUT_S)) == (5, 0)
    assert (shop.events("hold"), len(shop.events("worker_shutdown"))) == ([["deploy"]], 1)


@pytest.mark.release
def test_deploy_waits_for_a_default_task_beyond_the_default_drain_timeout(shop):
    old = shop.start("old")
    result = shop.hold.delay("long")
    until_sync(lambda: shop.events("hold"))
    shop.start("new")
    old.terminate()
    until_sync(lambda: "waiting for jobs that cannot restart" in shop.log("old"), timeout_s=60)
    shop.release("long")
    get(result)
    assert (old.wait(TIMEOUT_S), shop.events("hold")) == (0, [["long"]])


def test_beat_schedule_runs_once_for_two_nodes(app):
    runs = []

    @app.task(name="tick", bind=True)
    def tick(self, word):
        runs.append((word, self.request.headers, zhero.current().job_id))

    app.conf.beat_schedule = {"often": {"task": "tick", "schedule": 0.1, "args": ["hello"]}}
    nodes = [zhero.celery.node(app, name=name) for name in "ab"]
    try:
        for node in nodes:
            node.start()
        until_sync(lambda: len(runs) >= 6)
        nodes[0].stop_task_sync("beat:often")
        until_sync(lambda: not nodes[0].all_jobs_sync("beat:often") and not nodes[0].all_jobs_sync("tick"))
        scheduled = nodes[0].history_sync("beat:often", status="succeeded")
    finally:
        for node in nodes:
            node.stop()
    assert len({job_id for _, _, job_id in runs}) == len(runs) == len(scheduled)
    assert runs[0][:2] == ("hello", {"celery_beat_task": True})


@pytest.mark.release
@pytest.mark.anyio
async def test_crontab_needs_both_day_fields_and_uses_the_time_zone(app, monkeypatch):
    sent = []
    monkeypatch.setattr(
        app, "send_task", lambda *_, **__: sent.append(zhero.current().planned_at) or app.AsyncResult("1")
    )
    app.conf.timezone = "Asia/Tokyo"
    app.conf.beat_schedule = {"first": {"task": "report", "schedule": crontab(30, 9, "mon", "1-7")}}
    async with TestNode(define_schedules(app), now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await node.advance(timedelta(days=45))
    assert [time.isoformat() for time in sent] == ["2026-01-05T09:30:00+09:00", "2026-02-02T09:30:00+09:00"]


@pytest.mark.release
@pytest.mark.anyio
async def test_threads_run_tasks_in_the_nodes_process_and_delay_works_on_a_loop(app, caplog):
    app.conf.worker_concurrency = 3
    pid = app.task(name="pid", time_limit=5)(_pid)
    async with zhero.celery.node(app) as node:
        assert get(pid.delay()) == os.getpid()
        assert [member.slots for member in node.members()] == [3]
    assert "the time limits of tasks that run in threads (pid)" in caplog.text


@pytest.mark.release
def test_threads_get_worker_init_once_before_worker_ready(app):
    pid, seen = app.task(name="pid")(_pid), []

    def record(signal, **_):
        seen.append((signal.name, pid.delay()))

    node = zhero.celery.node(app)
    try:
        signals.worker_init.connect(record)
        signals.worker_ready.connect(record)
        node.start()
        assert [(name, get(result)) for name, result in seen] == [
            (f"worker_{name}", _pid()) for name in ("init", "ready")
        ]
    finally:
        signals.worker_init.disconnect(record)
        signals.worker_ready.disconnect(record)
        node.stop()


@pytest.mark.release
def test_task_that_sends_a_task_keeps_its_slot(app):
    order = []
    second = app.task(name="second")(_pid)

    @app.task(name="first")
    def first():
        sent = second.delay()
        order.append(sent.state)
        raise zhero.Retry("only Celery's retries count")

    node = zhero.celery.node(app, workers=1)
    node.start()
    try:
        first.delay()
        (dead,) = until_sync(node.failed_jobs_sync).values()
    finally:
        node.stop()
    assert (order, dead.attempt) == (["PENDING"], 1)


@pytest.mark.release
def test_message_waits_for_a_node_that_has_its_task(app):
    nodes = [zhero.celery.node(app, name=name) for name in "ab"]
    try:
        nodes[0].start()
        result = app.send_task("pid")
        app.task(name="pid")(_pid)
        nodes[1].start()
        assert get(result) == os.getpid()
    finally:
        for node in nodes:
            node.stop()


def _pid(order=None):
    return os.getpid()


@pytest.mark.parametrize(
    ("settings", "options", "message"),
    variants(
        [
            ({"broker_url": "memory://"}, {}, "another broker"),
            ({"result_backend": "rpc://"}, {}, "rpc:// needs a broker"),
            ({"task_default_rate_limit": "10/day"}, {}, "rate_limit='10/day'"),
            ({"beat_schedule": {"a": {"task": "pid", "schedule": "5"}}}, {}, "a number of seconds"),
            ({"zhero_beat": "False"}, {}, "expected True or False"),
            (
                {"beat_schedule": {"a": {"task": "pid", "schedule": 60}}, "beat_scheduler": "own:Beat"},
                {},
                "zhero_beat = True",
            ),
            ({"task_protocol": 1}, {}, "only Celery's task_protocol = 2"),
            (
                {"beat_schedule": {"a": {"task": "pid", "schedule": schedule(60, relative=True)}}},
                {},
                "zhero_beat = False",
            ),
            ({"worker_pool": "prefork"}, {}, "cannot import the Celery application"),
            ({}, {"retries": 3}, "cannot have the option 'retries'"),
            ({}, {"unique": "ordre"}, "no parameter 'ordre'"),
        ],
        in_ci=[({"broker_url": "memory://"}, {}, "another broker")],
    ),
)
def test_application_that_cannot_work_is_refused_at_the_start(app, settings, options, message):
    app.conf.update(settings)
    app.task(name="pid", zhero=options)(_pid)
    with pytest.raises((zhero.ConfigError, zhero.TaskInvalid), match=message):
        zhero.celery.node(app).start()


def test_moved_queue_runs_on_zhero_and_the_others_stay_with_the_broker(app):
    app.conf.broker_url = "memory://"
    pid = app.task(name="pid")(_pid)
    zhero.celery.move_queues(app, "mail")
    node = zhero.celery.node(app, name="moved")
    node.start()
    try:
        kept = pid.delay()
        assert get(pid.apply_async(queue="mail")) == os.getpid()
        assert app.control.ping(timeout=0.05) == [{"celery@moved": {"ok": "pong"}}]
        later = pid.apply_async(queue="mail", countdown=600)
        later.revoke()
        assert (later.state, node.all_jobs_sync("pid")) == ("REVOKED", {})
    finally:
        node.stop()
    with app.connection_for_read() as broker:
        assert broker.default_channel.basic_get("celery", no_ack=True).headers["id"] == kept.id
        assert broker.default_channel.basic_get("mail") is None


DJANGO_FILES = {
    "site_/__init__.py": "from .celery import app",
    "site_/celery.py": """
import os
from celery import Celery
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_.settings")
app = Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "site_/settings.py": """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "key", ["*"], "site_.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
INSTALLED_APPS = ["orders", "django_celery_beat"]
CELERY_BROKER_URL = "zhero://"
CELERY_ZHERO_BEAT = False
CELERY_BEAT_SCHEDULE = {"often": {"task": "orders.tasks.note", "schedule": 0.5, "args": ["beat"]}}
""",
    "site_/urls.py": """
from django.http import JsonResponse
from django.urls import path
from orders.tasks import note
urlpatterns = [path("", lambda request: JsonResponse({"id": note.delay("view").id}))]
""",
    "site_/wsgi.py": """
import zhero.django
from django.core.wsgi import get_wsgi_application
application = zhero.django.wsgi(get_wsgi_application())
""",
    "orders/__init__.py": "",
    "orders/tasks.py": """
from celery import shared_task
from django_celery_beat.models import PeriodicTask

@shared_task
def note(name):
    PeriodicTask.objects.count()
    open(name, "w").close()
""",
}


@pytest.mark.release
def test_django_needs_only_the_broker_url_and_the_wrapper(tmp_path):
    for name, text in DJANGO_FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    options = {"cwd": tmp_path, "env": {**environment(tmp_path), "DJANGO_SETTINGS_MODULE": "site_.settings"}}
    script = "from django.core.management import call_command; call_command('migrate', verbosity=0)"
    django = [sys.executable, "-m", "django", "shell", "-c"]
    subprocess.run([*django, script], **options, check=True, timeout=TIMEOUT_S)
    with served(tmp_path, "gunicorn", "--preload", "-b", "127.0.0.1:0", "site_.wsgi") as ask:
        ask("")
        subprocess.run([*django, "from orders.tasks import note; note.delay('shell')"], **options, check=True)
        until_sync(lambda: (tmp_path / "view").exists() and (tmp_path / "shell").exists())
        assert not (tmp_path / "beat").exists()
        with subprocess.Popen(
            [sys.executable, "-m", "celery", "-A", "site_", "beat", "-S", "django"], **options
        ) as beat:
            try:
                until_sync((tmp_path / "beat").exists)
            finally:
                beat.kill()


SCRIPT = """
import os, zhero.celery
from celery import Celery

app = Celery("script", broker="zhero://", backend="db+sqlite:///results.db")
node = zhero.celery.node(app)

@app.task
def pid():
    return os.getpid()

if __name__ == "__main__":
    node.start()
    print(pid.name, pid.delay().get(60, interval=0.05) != os.getpid())
"""


@pytest.mark.release
def test_task_of_the_main_script_runs_in_a_child(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    output = subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path, text=True, timeout=2 * TIMEOUT_S)
    assert output == "script.pid True\n"


@pytest.mark.release
def test_one_node_runs_the_tasks_of_djangos_backend_and_of_celery(tmp_path):
    files = dict(DJANGO_FILES)
    files["site_/settings.py"] += (
        'INSTALLED_APPS = ["orders", "zhero.django"]\nCELERY_WORKER_POOL = "threads"\nCELERY_ZHERO_BEAT = True\n'
        'TASKS = {"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"cluster": "both"}}}\n'
    )
    files["orders/tasks.py"] = (
        "from celery import shared_task\nfrom django.tasks import task\n"
        "@task\ndef native(name):\n    open(name, 'w').close()\n"
        "@shared_task\ndef note(name):\n    native.enqueue(name)\n"
    )
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    options = {"cwd": tmp_path, "env": {**environment(tmp_path), "DJANGO_SETTINGS_MODULE": "site_.settings"}}
    with subprocess.Popen([sys.executable, "-m", "django", "zhero"], **options) as worker:
        try:
            until_sync((tmp_path / "beat").exists)
            script = "from orders.tasks import note; note.delay('shell')"
            subprocess.run([sys.executable, "-m", "django", "shell", "-c", script], **options, check=True)
            until_sync((tmp_path / "shell").exists)
        finally:
            worker.kill()


@pytest.mark.release
def test_calls_that_never_run_get_a_state_in_the_backend(app):
    @app.task(name="index", zhero={"unique": zhero.Unique("page", then="replace")})
    def index(page, text):
        return text

    node = zhero.celery.node(app)
    node.start()
    try:
        replaced, latest = index.apply_async([1, "old"], countdown=600), index.delay(1, "new")
        assert get(latest) == "new"
        until_sync(lambda: replaced.state == "REVOKED")
        poisoned = index.apply_async([2, "kills its nodes"], countdown=600)
        (job,) = node.all_jobs_sync("index").values()
        failure, params = Failure("Poisoned", "3 members died"), encode(job.params, "params")
        node._handle_event(JobFinished(JobId(1), "index", True, 3, Status.CRASHED, 0, failure, params=params))
        with pytest.raises(WorkerLostError, match="Poisoned"):
            get(poisoned)
    finally:
        node.stop()


@pytest.mark.release
def test_signal_of_zhero_fails_a_celery_task(app):
    @app.task(name="snoozes")
    def snoozes():
        raise zhero.Snooze(run_in=0)

    node = zhero.celery.node(app)
    node.start()
    try:
        result = snoozes.delay()
        until_sync(lambda: result.state == "FAILURE" and node.failed_jobs_sync())
    finally:
        node.stop()
