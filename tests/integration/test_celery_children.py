"""A child process runs the same Celery application as its node, also with a factory and inside another program."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.integration.test_child_programs import run

pytest.importorskip("celery")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="children are forked only on Linux")]

EXTENSIONS = """
import celery, random
app = celery.Celery("shop", broker="memory://")
app.conf.task_annotations = {"none": {"seed": random.random()}}
@app.task(bind=True)
def where(self):
    return [getattr(self, "stage", None), app.conf.task_annotations]
@app.task
def second(value):
    return [value[0], value[1] == app.conf.task_annotations, value[1]]
"""
FACTORY = """
import glob, os, zhero.celery
from extensions import app, second, where
def create_app(stage=None, *, starts_node=False):
    os.makedirs("results", exist_ok=True)
    app.conf.update(broker_url="zhero://", result_backend="file://results")
    if stage:
        class ContextTask(app.Task):
            pass
        ContextTask.stage, app.Task = stage, ContextTask
    if starts_node:
        zhero.celery.node(app, data_dir="none").start()
def report():
    assert not any(open(path).read() for path in glob.glob("/proc/self/task/*/children")), "the node is not idle"
    stage, _, annotations = (where.s() | second.s())().get(50, interval=0.02)
    print(stage, annotations == app.conf.task_annotations)
"""


@pytest.mark.parametrize(
    ("start", "stage"),
    [
        ("web.create_app(); zhero.celery.node(web.app, data_dir='none').start()", None),
        pytest.param("web.create_app('live', starts_node=True)", "live", marks=pytest.mark.release),
        pytest.param("import wsgi", "wsgi", marks=pytest.mark.release),
    ],
    ids=["settings", "factory call", "module"],
)
def test_child_has_the_configuration_of_the_factory(tmp_path: Path, start: str, stage: str | None) -> None:
    wsgi = "import web, zhero.celery\nweb.create_app('wsgi')\nzhero.celery.node(web.app, data_dir='none').start()"
    main = f"import web, zhero.celery\n{start}\nweb.report()"
    output, log = run(tmp_path, extensions=EXTENSIONS, web=FACTORY, wsgi=wsgi, main=main)
    assert (output, log) == ([f"{stage} True"], "")


@pytest.mark.release
@pytest.mark.parametrize("start", ["import wsgi", "web.create_app('live', starts_node=True)"])
def test_later_call_of_the_factory_overrides_the_one_at_import(tmp_path: Path, start: str) -> None:
    wsgi = "import web, zhero.celery\nweb.create_app('live')\nzhero.celery.node(web.app, data_dir='none').start()"
    main = f"import web\n{start}\nweb.report()"
    web = EXTENSIONS + FACTORY.replace("from extensions import app, second, where", "") + "create_app('dev')"
    output, log = run(tmp_path, web=web, wsgi=wsgi, main=main)
    assert (output, log) == (["live True"], "")


@pytest.mark.release
def test_child_warns_if_it_lacks_the_flask_application_that_a_script_has_created(tmp_path: Path) -> None:
    web = "import celery, flask\napp = celery.Celery('web', broker='zhero://')\nsites = [flask.Flask('dev')]\n"
    web += "class Bound(celery.Task): ...\napp.Task = Bound\n@app.task\ndef work(): ..."
    main = "import flask, web, zhero.celery\nif __name__ == '__main__':\n    web.sites.append(flask.Flask('live'))\n"
    main += "    zhero.celery.node(web.app, data_dir='none').start()"
    assert run(tmp_path, web=web, main=main)[1].count("lacks a Flask application") == 1


@pytest.mark.release
def test_application_that_exists_only_in_its_factory_runs_in_a_child(tmp_path: Path) -> None:
    web = """
import celery, flask, os, zhero.celery
@celery.shared_task
def stage():
    return flask.current_app.config["STAGE"]
def create_app(name):
    site = flask.Flask(__name__)
    site.config["STAGE"] = name
    class FlaskTask(celery.Task):
        def __call__(self, *args, **kwargs):
            with site.app_context():
                return self.run(*args, **kwargs)
    os.makedirs("results", exist_ok=True)
    app = celery.Celery("shop", task_cls=FlaskTask, broker="zhero://", backend="file://results")
    app.set_default()
    zhero.celery.node(app, data_dir="none").start()
    return site
"""
    main = "import web\nweb.create_app('live')\nprint(web.stage.delay().get(50, interval=0.02))"
    assert run(tmp_path, web=web, main=main) == (["live"], "")


@pytest.mark.release
@pytest.mark.parametrize("broker", ['"memory://"', '"zhero://", backend="file://results"'], ids=["other", "same"])
def test_configuration_that_a_child_cannot_repeat_fails_the_start(tmp_path: Path, broker: str) -> None:
    main = """
import web, zhero.celery
web.create_app("script")
node = zhero.celery.node(web.app, data_dir="none")
try:
    node.start()
except zhero.ConfigError as error:
    print(node.state, error)
"""
    (line,), _ = run(tmp_path, extensions=EXTENSIONS.replace('"memory://"', broker), web=FACTORY, main=main)
    assert line.startswith("new ")
    assert "lacks the task class ContextTask. Call" in line


@pytest.mark.release
def test_hosted_node_initializes_once_before_it_is_ready_and_keeps_idle_children(tmp_path: Path) -> None:
    shop = """
import celery, os, threading, time
from celery import signals
os.makedirs("results", exist_ok=True)
app = celery.Celery("shop", broker="zhero://", backend="file://results")
threading.Thread(target=time.sleep, args=[600], daemon=True).start()
def record(signal, sender, **_):
    print(signal.name, flush=True)
    if signal is signals.worker_shutting_down:
        globals()["late"] = is_forked_after_init.delay()
        time.sleep(0.3)  # time for the task to begin too early
    if signal in (signals.worker_shutting_down, signals.worker_shutdown):
        print(late.state, flush=True)
    if signal is signals.worker_ready:
        globals()["early"] = is_forked_after_init.delay()
        while not os.path.exists("worker_process_init"):
            time.sleep(0.01)
        time.sleep(0.2)  # time for the task to begin too early
    open(signal.name, "w").close()
    globals()[signal.name] = os.getpid()
    if signal in (signals.worker_init, signals.worker_ready) and sender.controller.concurrency == 1:
        sender.timer
for name in ("init", "ready", "process_init", "shutting_down", "process_shutdown", "shutdown"):
    getattr(signals, f"worker_{name}").connect(record)
@app.task
def is_forked_after_init():
    return worker_init == os.getppid() and os.path.exists("worker_ready")
"""
    main = """
import os, shop, time, zhero.celery
from zhero._runtime.executor.children import pool
pool.IDLE_TIMEOUT_S = 0
node = zhero.celery.node(shop.app, data_dir="none", workers=1)
node.start()
while not hasattr(shop, "early"):  # On a busy machine, `start` returns before `worker_ready`.
    time.sleep(0.01)
assert shop.early.get(50, interval=0.02)
for number in range(2):
    os.environ["CHANGED"] = str(number)
    assert shop.is_forked_after_init.delay().get(50, interval=0.1)
    node.set_tasks([])
"""
    names = ("init", "ready", "process_init", "shutting_down", "process_shutdown", "shutdown")
    output, log = run(tmp_path, shop=shop, main=main)
    # The last node without a journal runs the task, but only after the receivers of `worker_shutting_down`.
    assert (output.pop(4), output.pop()) == ("PENDING", "SUCCESS")
    assert output == [f"worker_{name}" for name in names]
    assert log.count("has no attribute 'timer': it has only app, concurrency") == 2
