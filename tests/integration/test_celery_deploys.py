"""A Celery task runs on code that accepts its arguments, while a deploy changes its parameters."""

import os
import runpy
import subprocess
import sys

import pytest

import zhero
from tests.support.celery_rig import get
from tests.support.waiting import until_sync
from zhero._api.client.session import close_sessions

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]

APP = """
import os
from celery import Celery
app = Celery("mail", broker="zhero://", backend="file://" + os.environ["RESULTS"])
app.conf.worker_pool = os.environ.get("POOL", "threads")

def task(function, **options):
    return app.task(name=function.__name__, shared=False, **options)(function)

@task
def first(): return 1

if os.environ["RELEASE"] == "old":
    def added(user): return "old"
    def removed(user, language="en"): return "old"
    def required(user): return "old"
    def bound(self, user): return "old"
else:
    def added(user, language="en"): return "new"
    def removed(user): return "new"
    def required(user, language): return "new"
    def bound(self, user, language="en"): return "new"
added, removed, required, bound = task(added), task(removed), task(required), task(bound, bind=True)
"""


class Deploy:
    """Nodes with the old or the new code, and a sender of either release in the test's process."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.nodes, self._patch = folder, [], monkeypatch
        (folder / "mail.py").write_text(APP)
        (folder / "results").mkdir()
        monkeypatch.setenv("RESULTS", str(folder / "results"))
        monkeypatch.setenv("ZHERO_CLUSTER", "mail")

    def start(self, release, *options):
        name = f"{release}-{len(self.nodes)}"
        command = [sys.executable, "-m", "zhero", "run", "--celery", "mail:app", "--no-data", "--name", name, *options]
        with (self.folder / f"{name}.log").open("w") as log:
            variables = {**os.environ, "RELEASE": release}
            self.nodes.append(subprocess.Popen(command, cwd=self.folder, env=variables, stderr=log))

        def has_joined():
            try:
                return name in [member.name for member in zhero.get_hub().status_sync().members]
            except zhero.ZheroError:
                return False

        until_sync(has_joined)
        return self.nodes[-1]

    def sender(self, release):
        self._patch.setenv("RELEASE", release)
        app = runpy.run_path(str(self.folder / "mail.py"))["app"]
        app.set_default()
        return app


@pytest.fixture
def deploy(tmp_path, own_runtime_dir, monkeypatch):
    deploy = Deploy(tmp_path, monkeypatch)
    yield deploy
    close_sessions()
    for node in deploy.nodes:
        node.kill()
        node.wait()


def results(send, count=8):
    return {get(result) for result in [send() for _ in range(count)]}


def test_each_call_goes_to_the_code_that_accepts_it(deploy):
    deploy.start("old")
    deploy.start("new")
    app = deploy.sender("new")
    added = app.tasks["added"]
    assert results(lambda: added.delay(1, language="de")) == {"new"}
    assert results(lambda: app.tasks["bound"].delay(1, "de")) == {"new"}
    assert results(lambda: (app.tasks["first"].s() | added.s("de")).delay()) == {"new"}
    for name in ("added", "removed", "required"):
        app.tasks.unregister(name)
    assert results(lambda: app.send_task("added", [1, "de"])) == {"new"}
    assert results(lambda: app.send_task("removed", [1], {"language": "de"})) == {"old"}
    assert results(lambda: app.send_task("required", [1])) == {"old"}
    assert results(lambda: app.send_task("required", [1], {"language": "de"})) == {"new"}


@pytest.mark.release
@pytest.mark.parametrize("pool", ["threads", "prefork"])
def test_call_from_new_code_waits_for_a_node_with_new_code(deploy, monkeypatch, pool):
    monkeypatch.setenv("POOL", pool)
    deploy.start("old")
    tasks = deploy.sender("new").tasks
    waiting = [tasks["added"].delay(1, "de"), (tasks["first"].s() | tasks["added"].s(language="de")).delay()]
    until_sync(lambda: (deploy.folder / "old-0.log").read_text().count("waits for code that accepts") == 2)
    assert get(tasks["added"].delay(1)) == "old"
    assert [result.state for result in waiting] == ["PENDING"] * 2
    deploy.start("new")
    assert [get(result) for result in waiting] == ["new"] * 2


@pytest.mark.release
def test_maps_from_new_code_wait_for_a_node_with_new_code(deploy):
    deploy.start("old")
    tasks = deploy.sender("new").tasks
    added, items = tasks["added"], [(1,), (2, "de")]
    waiting = [
        added.starmap(items).delay(),
        added.chunks(items, 2).delay().results[0],
        (tasks["first"].s() | added.starmap(items)).delay(),
    ]
    until_sync(lambda: (deploy.folder / "old-0.log").read_text().count("waits for code that accepts") == 3)
    assert get(added.map([1]).delay()) == ["old"]
    deploy.start("new")
    assert [get(result) for result in waiting] == [["new", "new"]] * 3


@pytest.mark.release
def test_calls_from_before_the_deploy_stay_with_the_old_code_that_they_need(deploy):
    deploy.start("old")
    tasks, hub = deploy.sender("old").tasks, zhero.get_hub()
    hub.pause_sync("removed")
    waiting = [tasks["removed"].delay(1, "de") for _ in range(8)]
    deploy.start("new")
    hub.resume_sync("removed")
    assert {get(result) for result in waiting} == {"old"}


@pytest.mark.release
def test_call_that_no_code_accepts_becomes_a_failed_job(deploy):
    old = deploy.start("old")
    app = deploy.sender("new")
    rolled_back = app.tasks["added"].delay(1, "de")
    mistakes = [app.send_task("added", [1, 2, 3]), (app.tasks["first"].s() | app.tasks["added"].s(2, 3)).delay()]
    deploy.start("old")
    old.terminate()
    for result in [*mistakes, rolled_back]:
        with pytest.raises(TypeError, match="positional argument"):
            get(result)
    until_sync(lambda: len(zhero.get_hub().failed_jobs_sync()) == 3)
