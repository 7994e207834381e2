"""Tests of different functions that share a task name. A job runs only its own, or one that claims the name."""

from __future__ import annotations

import asyncio
import importlib
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

import zhero
from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._api.tasks.function_names import function_name
from zhero._api.tasks.template import definition_of
from zhero._model.schema.definitions import CLAIMS_NAME, Definition
from zhero._model.schema.events import TaskMissing, TaskMixed
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, Leave
from zhero._model.schema.values import TaskSpec

SHOP, BLOG = TaskSpec("clean", function="shop:clean"), TaskSpec("clean", function="blog:clean")
CLAIMING = replace(BLOG, definition=Definition(BLOG.function, CLAIMS_NAME).text)
OLD = TaskSpec("clean")
"""A spec without a function name, as members of version 0.1.0 send it."""


def two_programs(*blogs: str, spec: TaskSpec = BLOG) -> Cluster:
    """Return a cluster of three nodes with the shop's task, in which the named nodes have `spec` instead."""
    cluster = form_cluster("a", "b", "c", specs=(SHOP,))
    for name in blogs:
        cluster.peers[name].define(T, ONCE, ALL, spec)
    cluster.run(3_000)
    return cluster


def enqueue_jobs(peer: Peer, function: str, count: int = 30, delay_ms: int = 0) -> list[JobId]:
    """Enqueue jobs for the given function, and return their ids."""
    jobs = [peer.cluster.new_id() for _ in range(count)]
    peer.ask(Enqueue("clean", [(job, NO_PARAMS) for job in jobs], delay_ms=delay_ms, function=function))
    return jobs


@pytest.mark.parametrize("delay_ms", [0, 2_000])
def test_job_runs_only_on_nodes_that_define_the_function_of_the_job(delay_ms: int) -> None:
    cluster = two_programs("c")
    a, _, c = cluster.peers.values()
    shop_jobs, blog_jobs, unbound_jobs = (
        enqueue_jobs(a, "shop:clean", 30, delay_ms),
        enqueue_jobs(a, "blog:clean", 30, delay_ms),
        enqueue_jobs(c, "", 60),
    )
    cluster.run(10_000)
    assert set(cluster.runs_by_peer(shop_jobs)) == {"a", "b"}
    assert cluster.runs_by_peer(blog_jobs) == {"c": 30}
    assert set(cluster.runs_by_peer(unbound_jobs)) == {"a", "b", "c"}
    assert c.events_of(TaskMixed) == [TaskMixed("clean", 2, ("blog:clean", "shop:clean"))]


def test_job_waits_if_the_only_node_with_the_required_function_is_busy() -> None:
    cluster = two_programs("b", "c")
    for peer in cluster.peers.values():
        peer.run_duration_ms = 500
    jobs = enqueue_jobs(cluster.peers["b"], "shop:clean", 20)
    cluster.run(20_000)
    assert cluster.runs_by_peer(jobs) == {"a": 20}


def test_job_of_a_missing_function_waits_until_another_claims_its_name() -> None:
    cluster = two_programs("b", "c")
    a, b, c = cluster.peers.values()
    jobs = enqueue_jobs(a, "shop:clean", 10, delay_ms=5_000)
    ref = a.ask(Leave(1_000))
    cluster.until(lambda: ref in a.replies)
    cluster.run(20_000)
    assert not cluster.runs_by_peer(jobs)
    assert TaskMissing("clean", 10) in b.events_of(TaskMissing) + c.events_of(TaskMissing)
    c.define(T, ONCE, ALL, CLAIMING)
    cluster.run(10_000)
    assert cluster.runs_by_peer(jobs) == {"c": 10}


def test_own_function_goes_before_one_that_claims_the_name() -> None:
    cluster = two_programs("b", "c", spec=CLAIMING)
    jobs = enqueue_jobs(cluster.peers["b"], "shop:clean")
    cluster.run(10_000)
    assert cluster.runs_by_peer(jobs) == {"a": 30}


def sender(module: str, **options: str) -> zhero.Task:
    async def send() -> str:
        return module

    send.__module__, send.__qualname__ = module, "send"
    return zhero.task(**options)(send) if options else zhero.task(send)


@pytest.mark.anyio
async def test_enqueue_is_refused_if_the_members_have_only_a_namesake() -> None:
    """The two functions have equal code, and their files have one name."""
    reminder, flow = sender("reminders.tasks"), zhero.Flow("remind")
    flow.add(reminder)
    async with zhero.Node([sender("invoices.tasks")]) as node:
        for call in (reminder.enqueue, flow.enqueue):
            with pytest.raises(zhero.TaskNotFound, match="it is another function"):
                await call()
        node.set_tasks([sender("moved.tasks", name="send")])
        assert await (await reminder.enqueue()).result() == "moved.tasks"


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("jobs:send", "app.jobs:send", True),
        ("app:send", "app.__main__:send", True),
        ("app:send", "app.__init__:send", True),
        ("-c 1a:send", "-c 2b:send", True),
        ("jobs:send", "cron_jobs:send", False),
        ("invoices.tasks:send", "reminders.tasks:send", False),
        ("jobs:Invoices.send", "jobs:Reminders.send", False),
        ("__main__:send", "jobs:send", False),
    ],
)
def test_function_is_identified_by_its_name_and_the_end_of_its_module(one: str, other: str, is_same: bool) -> None:
    assert Definition(one).may_run(Definition(other)) is Definition(other).may_run(Definition(one)) is is_same


def test_claiming_function_runs_the_job_if_the_node_with_its_own_has_no_workers() -> None:
    """The only member with the function may be a web server that only enqueues."""
    cluster = two_programs("b", "c", spec=CLAIMING)
    a, b, _ = cluster.peers.values()
    a.do(lambda now_ms: a.engine.executor.set_capacity(0, now_ms))
    cluster.run(2_000)
    jobs = enqueue_jobs(a, "shop:clean") + enqueue_jobs(b, "shop:clean")
    cluster.run(10_000)
    assert set(cluster.runs_by_peer(jobs)) == {"b", "c"}
    assert cluster.runs_by_peer(jobs).total() == 60


def test_broadcast_runs_only_on_members_with_the_function() -> None:
    everywhere = [TaskSpec(item.name, "all", function=item.function) for item in (SHOP, BLOG)]
    cluster = form_cluster("a", "b", "c", specs=(everywhere[0],))
    cluster.peers["c"].define(T, ONCE, ALL, everywhere[1])
    cluster.run(3_000)
    (job,) = enqueue_jobs(cluster.peers["a"], "shop:clean", 1)
    cluster.run(5_000)
    ran = [item.peer for item in cluster.started_runs if item.run.header.task == "clean" and item.run.job != job]
    assert sorted(ran) == ["a", "b"]


def test_members_that_do_not_report_their_function_names_can_run_any_job() -> None:
    cluster = two_programs("b", "c", spec=OLD)
    jobs = enqueue_jobs(cluster.peers["a"], "shop:clean", 60) + enqueue_jobs(cluster.peers["b"], "", 60)
    cluster.run(10_000)
    assert set(cluster.runs_by_peer(jobs)) == {"a", "b", "c"}
    assert not any(peer.events_of(TaskMixed) for peer in cluster.peers.values())


# --- function names ---------------------------------------------------------------------------------------------------

PROGRAM = """
import zhero

@zhero.task
async def clean() -> None: ...

if __name__ == "__main__":
    print(clean.function_name)
"""


def run_python(*command: str | Path, cwd: Path) -> str:
    return subprocess.run(
        [sys.executable, *map(str, command)], cwd=cwd, capture_output=True, text=True, check=True
    ).stdout.strip()


@pytest.mark.slow
def test_function_name_does_not_depend_on_how_python_started(tmp_path: Path) -> None:
    """The module is run as a script, run with `-m`, and imported."""
    names: set[str] = set()
    for release in ("1", "2"):
        project = tmp_path / "releases" / release
        (project / "app").mkdir(parents=True)
        (project / "zhero.toml").touch()
        (project / "app" / "jobs.py").write_text(PROGRAM)
        names |= {
            run_python("app/jobs.py", cwd=project),
            run_python(project / "app" / "jobs.py", cwd=project / "app"),
            run_python("-m", "app.jobs", cwd=project),
            run_python("-c", "from app.jobs import clean; print(clean.function_name)", cwd=project),
        }
    assert names == {"app.jobs:clean"}


def test_function_in_an_unimportable_file_is_named_after_the_file_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks" / "clean.py").write_text(PROGRAM)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [item for item in sys.path if item])
    node = zhero.Node(tasks="tasks")
    assert node.tasks["clean"].function_name == "tasks.clean:clean"


def test_function_name_depends_on_the_source_code_if_the_program_has_no_file(tmp_path: Path) -> None:
    one, same, other = (run_python("-c", PROGRAM + more, cwd=tmp_path) for more in ("", "", "\n"))
    assert one == same != other


def test_callable_object_is_named_after_its_class() -> None:
    class Call:
        def __call__(self) -> None: ...

    assert function_name(Call()).endswith(".<locals>.Call")
    assert function_name(test_callable_object_is_named_after_its_class).endswith(
        "test_function_names:test_callable_object_is_named_after_its_class"
    )


def test_job_can_be_enqueued_with_a_task_object_a_name_or_a_dict() -> None:
    @zhero.task
    async def clean() -> None: ...

    async def work() -> None:
        async with zhero.Node(tasks=[clean], cluster="same-name") as node:
            for job in (
                await clean.enqueue(),
                await node.enqueue("clean"),
                await node.task({"name": "clean"}).enqueue(),
            ):
                await job.result(10)

    asyncio.run(work())


def test_broadcast_also_runs_on_a_member_that_claims_the_name() -> None:
    cluster = form_cluster("a", "b", specs=(replace(SHOP, scope="all"),))
    cluster.peers["b"].define(T, ONCE, ALL, replace(CLAIMING, scope="all"))
    cluster.run(3_000)
    enqueue_jobs(cluster.peers["a"], "shop:clean", 1)
    cluster.run(3_000)
    assert sorted(run.peer for run in cluster.started_runs) == ["a", "b"]


def test_wrapper_that_hides_its_function_needs_a_name() -> None:
    def logged(function):
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)

        wrapper.__name__ = function.__name__
        return wrapper

    def send(to: str) -> None: ...

    with pytest.raises(zhero.TaskInvalid, match=r"hides the function .* `@functools.wraps`"):
        zhero.task(logged(send))
    assert zhero.task(name="reminders.send")(logged(send)).name == "reminders.send"


# --- closures, objects and shorter module names -----------------------------------------------------------------------


def closure_for(region: str) -> zhero.Task:
    client = object()

    @zhero.task
    async def send() -> str:
        return region if client else ""

    return send


def default_for(region: str) -> zhero.Task:
    @zhero.task
    async def send(to: str = region) -> str:
        return to

    return send


class Mailer:
    def __init__(self, region: str) -> None:
        self.region, self.count, self.client = region, 0, object()

    @zhero.task
    async def send(self) -> str:
        self.count += 1
        return self.region


class SlottedMailer:
    __slots__ = ("region",)

    def __init__(self, region: str) -> None:
        self.region = region

    @zhero.task
    async def send(self) -> str:
        return self.region


MAKERS = [closure_for, default_for, lambda region: Mailer(region).send, lambda region: SlottedMailer(region).send]


@pytest.mark.anyio
@pytest.mark.parametrize("make", MAKERS)
async def test_enqueue_is_refused_if_the_node_has_another_closure_or_object(make) -> None:
    other, flow = make("us"), zhero.Flow("mail")
    flow.add(other)
    async with zhero.Node([make("eu")]):
        for call in (other.enqueue, flow.enqueue):
            with pytest.raises(zhero.TaskNotFound, match=r"another value of `(region|to)`.* its own `name`"):
                await call()
        for _ in range(2):  # A second import creates an equal task, and a run may change the node's object.
            assert await (await make("eu").enqueue()).result() == "eu"


@pytest.mark.anyio
async def test_changed_object_still_enqueues_its_own_method() -> None:
    mailer = Mailer("eu")
    async with zhero.Node([mailer.send]):
        mailer.region = "us"
        assert await (await mailer.send.enqueue()).result() == "us"


@pytest.mark.anyio
async def test_application_factory_can_be_called_twice() -> None:
    first, second = [zhero.Node([closure_for(database)]) for database in ("first.db", "second.db")]
    async with first:
        await (await second.tasks["send"].enqueue()).result()


@pytest.mark.anyio
async def test_objects_with_their_own_names_run_their_own_jobs() -> None:
    tasks = [zhero.task(name=f"send_{region}")(Mailer(region).send.__wrapped__) for region in ("eu", "us")]
    async with zhero.Node(tasks):
        assert [await (await task.enqueue()).result() for task in tasks] == ["eu", "us"]


@pytest.mark.anyio
@pytest.mark.parametrize("is_other_file", variants([True, False], in_ci=[True]))
async def test_shorter_module_name_is_another_function_if_it_is_another_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_other_file: bool
) -> None:
    (tmp_path / "shop_app").mkdir()
    for folder in [tmp_path / "shop_app", tmp_path][: 1 + is_other_file]:
        (folder / "shop_jobs.py").write_text(PROGRAM)
    monkeypatch.syspath_prepend(tmp_path / "shop_app")
    monkeypatch.syspath_prepend(tmp_path)
    tasks = [importlib.import_module(name).clean for name in ("shop_jobs", "shop_app.shop_jobs")]
    for name in ("shop_jobs", "shop_app.shop_jobs", "shop_app"):
        del sys.modules[name]
    for own, other in (tasks, tasks[::-1]):
        async with zhero.Node([own]):
            with pytest.raises(zhero.TaskNotFound, match="another function") if is_other_file else nullcontext():
                await (await other.enqueue()).result()


@pytest.mark.parametrize(
    "stored",
    variants(["zhero._api.node.node:run_action", "zhero.elsewhere:renamed"], in_ci=["zhero._api.node.node:run_action"]),
)
def test_built_in_task_recognizes_jobs_from_any_layout_of_the_package(stored: str) -> None:
    own = definition_of(zhero.Node(tasks=[]).tasks["runAction"]).code
    job = Definition(stored, "other.py", "other code")
    assert own.is_same_function(job)
    assert job.may_run(own)
    assert not own.digest  # 0.5.0 would compare it, and then the file names.
