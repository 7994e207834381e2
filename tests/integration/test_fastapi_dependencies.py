"""A task gets the values of its FastAPI dependencies, and their cleanups see how the job has ended."""

# ruff: noqa: B008  # FastAPI declares dependencies as default values.

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import fastapi
import pytest
from fastapi import Depends, FastAPI, Header, Query, Request, Security
from fastapi.encoders import jsonable_encoder
from fastapi.security import SecurityScopes
from fastapi.testclient import TestClient
from pydantic import BaseModel
from sqlalchemy import Engine, MetaData, StaticPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import zhero
import zhero.fastapi
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync
from zhero._api.tasks.template import definition_of
from zhero.fastapi import BackgroundTasks, lifespan
from zhero.sqlalchemy import Outbox, enqueue_after_commit
from zhero.testing import TestNode, redirect_nodes_to

if TYPE_CHECKING:
    from decimal import Context as OnlyForTypeCheckers

pytestmark = pytest.mark.anyio

events: list[str] = []


@pytest.fixture(autouse=True)
def clear_events() -> None:
    events.clear()


@pytest.fixture
def inline_node() -> Iterator[TestNode]:
    node = TestNode([], inline=True)
    node.start()
    with redirect_nodes_to(node):
        yield node
    node.stop(0)


def is_on_loop() -> bool:
    with suppress(RuntimeError):
        return bool(asyncio.get_running_loop())
    return False


class Connection:
    def __init__(self, url: str) -> None:
        self.url = url


def get_url() -> str:
    assert not is_on_loop()
    events.append("url")
    return "real"


@contextmanager
def transaction(url: str) -> Iterator[Connection]:
    events.append("open")
    try:
        yield Connection(url)
    except BaseException as error:
        events.append(f"rollback {type(error).__name__}")
        raise
    events.append("commit")


def get_plain(url: Annotated[str, Depends(get_url)]) -> Iterator[Connection]:
    with transaction(url) as connection:
        try:
            yield connection
        finally:
            assert not is_on_loop()


async def get_async(url: str = Depends(get_url)) -> AsyncIterator[Connection]:
    task = asyncio.current_task()
    with transaction(url) as connection:
        try:
            yield connection
        finally:
            assert asyncio.current_task() is task


Database = Annotated[Connection, Depends(get_plain)]
TASK_KINDS = pytest.mark.parametrize("is_async", [False, True], ids=["plain task", "async task"])
DEPENDENCY_KINDS = pytest.mark.parametrize("dependency", [get_plain, get_async, contextmanager(get_plain)])


def define(is_async: bool, dependency: Any, body: Callable[[Any], Any], **options: Any) -> Any:
    def plain(value: Any = Depends(dependency)) -> Any:
        return body(value)

    async def coroutine(value: Any = Depends(dependency)) -> Any:
        return body(value)

    return zhero.task(name="work", **options)(coroutine if is_async else plain)


async def result_of(task: Any, *args: Any, **kwargs: Any) -> Any:
    async with TestNode([task]):
        return await (await task.enqueue(*args, **kwargs)).result(30)


def fail(_: object) -> None:
    raise LookupError("no such order")


@TASK_KINDS
@DEPENDENCY_KINDS
async def test_job_gets_the_value_and_then_the_cleanup_runs(is_async: bool, dependency: Any) -> None:
    assert await result_of(define(is_async, dependency, lambda db: db.url)) == "real"
    assert events == ["url", "open", "commit"]


@TASK_KINDS
@DEPENDENCY_KINDS
async def test_each_attempt_has_its_own_value_and_its_cleanup_sees_the_error(is_async: bool, dependency: Any) -> None:
    with pytest.raises(zhero.JobFailed, match="no such order"):
        await result_of(define(is_async, dependency, fail, retries=1, backoff=0))
    assert events == ["url", "open", "rollback LookupError"] * 2


def commit_fails(db: Database) -> Iterator[None]:
    yield
    raise OSError("commit failed")


async def async_commit_fails(db: Database) -> AsyncIterator[None]:
    yield
    raise OSError("commit failed")


def setup_fails(db: Database) -> Iterator[None]:
    raise OSError("setup failed")
    yield


async def async_setup_fails(db: Database) -> None:
    raise OSError("setup failed")


@TASK_KINDS
@pytest.mark.parametrize(
    "dependency", variants([commit_fails, async_commit_fails, setup_fails, async_setup_fails], in_ci=[commit_fails])
)
async def test_error_in_a_dependency_fails_the_job(is_async: bool, dependency: Any) -> None:
    with pytest.raises(zhero.JobFailed, match=r"(commit|setup) failed"):
        await result_of(define(is_async, dependency, lambda _: 1))
    assert events == ["url", "open", "rollback OSError"]


def swallows(db: Database) -> Iterator[None]:
    with suppress(LookupError):
        yield


async def async_swallows(db: Database) -> AsyncIterator[None]:
    with suppress(LookupError):
        yield


@TASK_KINDS
@pytest.mark.parametrize("dependency", variants([swallows, async_swallows], in_ci=[swallows]))
async def test_cleanup_cannot_swallow_the_error_of_the_job(is_async: bool, dependency: Any) -> None:
    with pytest.raises(zhero.JobFailed, match="no such order"):
        await result_of(define(is_async, dependency, fail))
    assert events[-1] == "rollback LookupError"


async def test_cleanup_after_a_timeout_commits_only_if_the_job_has_returned() -> None:
    @zhero.task(timeout=0.2)
    async def waits(db: Database) -> None:
        await asyncio.Event().wait()

    @zhero.task(timeout=0.2)
    def returns_late(db: Database) -> None:
        while not zhero.current().cancelled:
            threading.Event().wait(0.01)

    with pytest.raises(zhero.JobTimedOut):
        await result_of(waits)
    assert events[-1] == "rollback CancelledError"
    await result_of(returns_late)
    assert events[-1] == "commit"


class Service:
    def __init__(self, db: Database, limit: int = 10, page: int = Query(2)) -> None:
        self.db, self.numbers = db, [limit, page]


class Prefixed:
    async def __call__(self, url: Annotated[str, Depends(get_url)]) -> str:
        return f"my {url}"


prefixed = Prefixed()


@zhero.task
def all_forms(
    db: Database,
    order: int,
    service: Annotated[Service, Depends()],
    url: Annotated[OnlyForTypeCheckers, Depends(prefixed)],
    later: Annotated[int, Depends(defined_later)],
    node: zhero.fastapi.Node,
    same: Database = Depends(),
    fresh: Connection = Depends(get_plain, use_cache=False),
) -> list[Any]:
    return [order, db is service.db is same, db is fresh, service.numbers, url, later, node.name]


def defined_later() -> int:
    return 5


async def test_every_form_of_declaration_works_and_values_are_cached_within_a_job() -> None:
    assert await result_of(all_forms, order=17) == [17, True, False, [10, 2], "my real", 5, "test"]
    assert events == ["url", "open", "open", "commit", "commit"]


async def test_lazy_annotations_of_a_dependency_may_use_undefined_names() -> None:
    source = """
type Url = Annotated[str, Depends(get_url)]
def dependency(first: Url, second: Annotated[Undefined, Depends(get_url)]) -> Undefined: return first + second
"""
    names = dict(globals())
    exec(compile(source, "<test>", "exec", dont_inherit=True), names)
    assert await result_of(define(True, names["dependency"], lambda value: value)) == "realreal"


async def test_cleanup_of_a_job_that_outlasts_the_drain_does_not_commit() -> None:
    has_stopped = threading.Event()

    @zhero.task
    def outlasts(db: Database) -> None:
        has_stopped.wait(30)

    async with zhero.Node([outlasts], drain_timeout=0):
        await outlasts.enqueue()
        await until(lambda: "open" in events)
    has_stopped.set()
    await until(lambda: len(events) == 3)
    assert events[-1] == "rollback _Abandoned"


def test_dependencies_are_not_parameters_of_the_job() -> None:
    definition = definition_of(all_forms)
    assert (definition.code.required, definition.code.optional) == (("order",), ())
    assert [*definition.described_params()] == ["order"]


def noting(name: str) -> Callable[[], Iterator[None]]:
    def dependency() -> Iterator[None]:
        yield
        events.append(name)

    return dependency


def test_cleanups_with_function_scope_come_first() -> None:
    @zhero.task
    def work(a: None = Depends(noting("function"), scope="function"), b: None = Depends(noting("request"))) -> None: ...

    work.run()
    assert events == ["function", "request"]


TENANT: ContextVar[str] = ContextVar("tenant")


def use_tenant() -> Iterator[str]:
    token = TENANT.set("acme")
    yield zhero.current().task
    TENANT.reset(token)


@TASK_KINDS
async def test_dependency_has_the_context_of_the_job_in_its_setup_and_its_cleanup(is_async: bool) -> None:
    assert await result_of(define(is_async, use_tenant, lambda name: name)) == "work"


async def set_tenant() -> None:
    assert TENANT.get(None) is None
    TENANT.set("acme")


async def lend_tenant() -> AsyncIterator[None]:
    token = TENANT.set("acme")
    yield
    TENANT.reset(token)


def get_schema(_: None = Depends(set_tenant)) -> str:
    return TENANT.get("public")


def read_tenant(schema: str = Depends(get_schema)) -> list[str]:
    return [schema, TENANT.get("public")]


tenant_in_thread = zhero.task(name="tenant_in_thread")(read_tenant)


@zhero.task(executor="process")
def tenant_in_child(schema: str = Depends(get_schema)) -> list[str]:
    return read_tenant(schema)


@pytest.mark.parametrize("task", [tenant_in_thread, pytest.param(tenant_in_child, marks=pytest.mark.slow)])
async def test_plain_task_sees_the_variables_of_an_async_dependency_and_the_next_job_does_not(task: Any) -> None:
    async with TestNode([task], workers=1):
        for job in await task.enqueue_many([{}, {}]):
            assert await job.result(30) == ["acme", "acme"]


async def test_variables_of_a_dependency_do_not_reach_the_caller_of_an_inline_run() -> None:
    def run_twice() -> list[Any]:
        return [*tenant_in_thread.run(), *tenant_in_thread.run(), TENANT.get(None)]

    app = FastAPI(lifespan=lifespan())
    async with app.router.lifespan_context(app):
        assert await asyncio.to_thread(run_twice) == [*["acme"] * 4, None]
    assert await define(True, set_tenant, lambda _: TENANT.get()).run() == "acme"
    assert TENANT.get(None) is None


@pytest.mark.parametrize(("dependency", "expected"), [(set_tenant, "acme"), (lend_tenant, "public")])
async def test_earlier_cleanup_sees_the_variables_that_an_async_dependency_leaves(
    dependency: Any, expected: str
) -> None:
    def earlier() -> Iterator[None]:
        yield
        events.append(TENANT.get("public"))

    @zhero.task
    def work(first: None = Depends(earlier), second: None = Depends(dependency)) -> str:
        return TENANT.get("public")

    assert await result_of(work) == "acme"
    assert events == [expected]


async def test_async_dependency_of_a_plain_task_runs_on_the_loop_of_the_node() -> None:
    async def get_loop() -> int:
        return id(asyncio.get_running_loop())

    assert await result_of(define(False, get_loop, lambda loop: loop)) == id(asyncio.get_running_loop())


async def test_other_kinds_of_tasks_get_dependencies() -> None:
    def passes_through(function: Any) -> Any:
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

    @zhero.task
    @passes_through
    async def decorated(db: Database) -> str:
        return events[-1]

    @zhero.task
    def whole(params: dict[str, Any], db: Database) -> list[Any]:
        return [params, db.url]

    class Subclass(zhero.Task):
        name = "subclass"

        def run(self, *numbers: int, db: Database) -> list[Any]:
            return [db.url, *numbers]

    assert await result_of(decorated) == "open"
    assert await result_of(whole, db=1) == [{"db": 1}, "real"]
    assert await result_of(Subclass(), 1, 2) == ["real", 1, 2]


@DEPENDENCY_KINDS
async def test_inline_run_gets_dependencies(dependency: Any) -> None:
    assert await define(True, dependency, lambda db: db.url).run() == "real"
    app = FastAPI(lifespan=lifespan())
    async with app.router.lifespan_context(app):
        assert await asyncio.to_thread(define(False, dependency, lambda db: db.url).run) == "real"


async def test_cron_task_gets_dependencies() -> None:
    @zhero.task(cron="@yearly", run_on_start=True)
    def report(db: Database) -> None: ...

    async with TestNode([report]):
        await until(lambda: "commit" in events)


# --- what needs a request ---------------------------------------------------------------------------------------------


# The lowest version of FastAPI lacks this option.
LIMITED: dict[str, Any] = {"max_concurrency": 2} if "max_concurrency" in inspect.signature(Depends).parameters else {}


def from_request(request: Request) -> None: ...
def from_header(tenant: Annotated[str | None, Header()] = None) -> None: ...
def from_query(page: int) -> None: ...
def nested(user: None = Depends(from_request)) -> None: ...
def from_lifespan(pool: str = Depends(get_url, scope="lifespan")) -> None: ...
def limited(url: str = Depends(get_url, **LIMITED)) -> None: ...
def from_background(background: BackgroundTasks) -> None: ...
def from_fastapi_background(background: fastapi.BackgroundTasks) -> None: ...


@pytest.mark.parametrize(
    ("dependency", "message"),
    [
        (nested, r"value.user \(from_request\) takes request from the request.*pass the value as an argument"),
        (from_header, "takes tenant from the request"),
        (from_query, "takes page from the request"),
        (from_background, "value.background is a `BackgroundTasks`.*enqueue the job directly"),
        (from_fastapi_background, "background of the dependency value .*enqueue the job directly"),
        (from_lifespan, "scope='lifespan'.*around="),
        pytest.param(
            limited, "max_concurrency.*zhero.Limit", marks=pytest.mark.skipif(not LIMITED, reason="old FastAPI")
        ),
    ],
)
def test_dependency_that_needs_a_request_is_refused_at_the_definition(dependency: Any, message: str) -> None:
    with pytest.raises(zhero.TaskInvalid, match=message):
        define(True, dependency, lambda value: value)


def test_default_value_does_not_replace_a_dependency_that_needs_a_request() -> None:
    def greet(user: Annotated[str, Depends(nested)] = "nobody") -> None: ...

    with pytest.raises(zhero.TaskInvalid, match="takes request from the request"):
        zhero.task(greet)


@zhero.task(name="refund")
def refund(order: int, url: str = Depends(get_url), cents: int = 0) -> list[Any]:
    return [order, url, cents]


async def test_dependency_takes_no_argument() -> None:
    async with zhero.Node([refund]), zhero.Client() as client:
        for call in (
            lambda: refund.enqueue(17, 500),
            lambda: refund.enqueue(17, url=None),
            lambda: client.enqueue("refund", {"order": 17, "url": "other"}),
        ):
            with pytest.raises(zhero.ParamsInvalid, match=r"'url' is a dependency.*by keyword"):
                await call()
        assert await (await refund.enqueue(17, cents=500)).result(30) == [17, "real", 500]


async def test_job_that_was_stored_with_an_argument_for_a_dependency_keeps_it() -> None:
    @zhero.task(name="refund")
    def earlier(order: int, url: str) -> None: ...

    async with zhero.Node([earlier]) as node:
        await node.pause("refund")
        job = await earlier.enqueue(17, "given")
        node.set_tasks([refund])
        await node.resume("refund")
        assert await job.result(30) == [17, "given", 0]


# --- the same values as in a route ------------------------------------------------------------------------------------


@dataclass
class DataService:
    url: Annotated[str, Depends(get_url)]
    limit: int = 10


@dataclass(frozen=True)
class Suffixed:
    suffix: str

    def __call__(self, url: str = Depends(get_url)) -> str:
        return url + self.suffix

    def method(self) -> str:
        return self.suffix

    @classmethod
    async def create(cls) -> Suffixed:
        return cls("!")


class Settings(BaseModel):
    sender: str = "shop"


class ModelService(BaseModel):
    url: Annotated[str, Depends(get_url)]


def with_query(page: Annotated[int, Query()] = 1, size: int = Query(20), order: str = "id") -> list[Any]:
    return [page, size, order]


def twice(first: Database, second: Connection = Depends(get_plain)) -> bool:
    return first is second


def uncached(first: Database, second: Connection = Depends(get_plain, use_cache=False)) -> bool:
    return first is second


@functools.wraps(get_url)
def wrapped() -> str:
    return get_url().upper()


def get_scopes(granted: SecurityScopes) -> list[str]:
    return granted.scopes


def with_scopes(scopes: Any = Depends(get_scopes)) -> Any:
    return scopes


def with_other_scopes(
    read: Any = Security(with_scopes, scopes=["read"]),
    write: Any = Security(with_scopes, scopes=["write"]),
    plain: Any = Depends(with_scopes),
) -> Any:
    return read, write, plain


class Page(BaseModel):
    size: int = 20


def with_query_model(page: Annotated[Page, Query()]) -> Page:
    return page


NONE = inspect.Parameter.empty
DECLARATIONS: dict[str, tuple[Any, Any]] = {
    "default value": (str, Depends(get_url)),
    "annotation": (Annotated[str, Depends(get_url)], NONE),
    "annotation and default": (Annotated[DataService, Depends()], None),
    "alias": (Database, NONE),
    "security": (str, Security(get_url, scopes=["read"])),
    "security scopes": (Any, Security(with_other_scopes, scopes=["me"])),
    "query model": (Any, Depends(with_query_model)),
    "async generator": (Connection, Depends(get_async)),
    "function scope": (Connection, Depends(get_plain, scope="function")),
    "class": (Service, Depends()),
    "dataclass": (DataService, Depends()),
    "named dataclass": (Any, Depends(DataService)),
    "model": (Annotated[Settings, Depends()], NONE),
    "model with a dependency": (ModelService, Depends()),
    "object": (str, Depends(Suffixed("?"))),
    "async object": (str, Depends(prefixed)),
    "method": (str, Depends(Suffixed("?").method)),
    "class method": (Any, Depends(Suffixed.create)),
    "partial": (Any, Depends(functools.partial(with_query, order="name"))),
    "lambda": (int, Depends(lambda: 7)),
    "wrapper": (str, Depends(wrapped)),
    "query defaults": (Any, Depends(with_query)),
    "cached": (bool, Depends(twice)),
    "uncached": (bool, Depends(uncached)),
}
"""The annotation and the default value of a parameter, for each kind of declaration."""


@pytest.mark.release
@TASK_KINDS
async def test_job_gets_the_same_values_and_cleanups_as_a_route(is_async: bool) -> None:
    app, tasks = FastAPI(), dict[str, Any]()
    for name, (annotation, default) in DECLARATIONS.items():

        def plain(value: Any) -> Any:
            return [type(value).__name__, jsonable_encoder(value)]

        async def coroutine(value: Any) -> Any:
            return plain(value)

        function: Any = coroutine if is_async else plain
        parameter = inspect.Parameter("value", inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        function.__signature__ = inspect.Signature([parameter])
        app.get(f"/{name}")(function)
        tasks[name] = zhero.task(name=name)(function)
    in_routes, in_jobs = dict[str, Any](), dict[str, Any]()
    async with TestNode(tasks.values()):
        for name, task in tasks.items():
            in_routes[name] = ((await asyncio.to_thread(TestClient(app).get, f"/{name}")).json(), [*events])
            events.clear()
            in_jobs[name] = (await (await task.enqueue()).result(30), [*events])
            events.clear()
    assert in_jobs == in_routes


# --- overrides --------------------------------------------------------------------------------------------------------


@zhero.task
def in_thread(db: Database) -> str:
    return db.url


@zhero.task(executor="process")
def in_child(db: Annotated[Connection, Depends(get_async)]) -> list[Any]:
    return [db.url, os.getpid()]


def get_test_url() -> str:
    return "test"


def in_background(db: Database) -> None:
    events.append(db.url)


imported_app = FastAPI()


async def test_overrides_of_an_imported_application_apply_without_its_lifespan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(imported_app.dependency_overrides, get_url, lambda: "imported")
    assert await result_of(in_thread) == "imported"


def test_overrides_apply_in_an_inline_test(inline_node: TestNode) -> None:
    app = FastAPI(lifespan=lifespan(tasks=[in_thread]))
    app.dependency_overrides[get_url] = lambda: "test"

    @app.post("/")
    async def post(background: BackgroundTasks) -> str:
        background.add_task(in_background)
        return await (await in_thread.enqueue()).result()

    with TestClient(app) as client:
        assert client.post("/").json() == "test"
    assert events == ["open", "commit", "open", "test", "commit"]


@pytest.mark.release
async def test_child_process_gets_dependencies_and_their_current_overrides() -> None:
    app = FastAPI(lifespan=lifespan(tasks=[in_child]))
    async with app.router.lifespan_context(app):
        url, pid = await (await in_child.enqueue()).result(60)
        assert (url, pid == os.getpid()) == ("real", False)
        app.dependency_overrides[get_url] = get_test_url
        assert (await (await in_child.enqueue()).result(60))[0] == "test"
        app.dependency_overrides[get_url] = lambda: "local"
        with pytest.raises(zhero.JobFailed, match=r"overrides the dependency db\.url: define the override with `def`"):
            await (await in_child.enqueue()).result(60)


WORKER_APP = """
from fastapi import Depends, FastAPI
import zhero, zhero.fastapi

def get_url(): return "real"

@zhero.task
def in_thread(order: int, url: str = Depends(get_url)): return f"{order} {url}"

@zhero.task(executor="process")
async def in_child(order: int, url: str = Depends(get_url)): return f"{order} {url}"

app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[in_thread, in_child], workers=0))
app.dependency_overrides[get_url] = lambda: "wired"
"""


@pytest.mark.release
def test_separate_worker_runs_a_job_from_the_command_line(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(WORKER_APP)
    command = [sys.executable, "-m", "zhero"]
    with subprocess.Popen([*command, "run", "--tasks", "app.py"], cwd=tmp_path, stderr=subprocess.DEVNULL) as worker:
        try:
            until_sync(lambda: not subprocess.run([*command, "status"], cwd=tmp_path, capture_output=True).returncode)
            for name in ("in_thread", "in_child"):
                enqueue = [*command, "enqueue", name, "-p", "order=17", "--wait"]
                assert "17 wired" in subprocess.run(enqueue, cwd=tmp_path, capture_output=True, text=True).stdout
        finally:
            worker.terminate()


# --- durable steps ----------------------------------------------------------------------------------------------------


def get_session() -> Iterator[Session]:
    engine = create_engine("sqlite://", connect_args={"check_same_thread": False}, poolclass=StaticPool)
    session = Session(engine)
    events.append("open")
    try:
        yield session
    finally:
        session.close()
        engine.dispose()


@zhero.task
def plain_sleeper(commits: bool, session: Session = Depends(get_session)) -> None:
    session.execute(text("select random()"))
    if commits:
        session.commit()
    zhero.sleep_sync(timedelta(hours=1))


@zhero.task
async def async_sleeper(commits: bool, session: Session = Depends(get_session)) -> None:
    session.execute(text("select random()"))
    if commits:
        session.commit()
    await zhero.sleep(timedelta(hours=1))


@pytest.mark.parametrize(
    "task", variants([plain_sleeper, async_sleeper], in_ci=[plain_sleeper]), ids=["plain task", "async task"]
)
@pytest.mark.parametrize(("commits", "run_count"), variants([(True, 2), (False, 1)], in_ci=[(True, 2)]))
async def test_job_is_suspended_unless_that_would_roll_back_its_session(
    task: Any, commits: bool, run_count: int
) -> None:
    async with TestNode([task]) as node:
        job = await task.enqueue(commits)
        await node.advance(timedelta(hours=2))
        await job.result(30)
    assert events == ["open"] * run_count


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def numbers_in(engine: Engine) -> list[int]:
    with engine.connect() as connection:
        return [*connection.scalars(text("select number from orders order by number"))]


WRITES: dict[str, Callable[[Any, int], Any]] = {
    "statement": lambda db, number: db.execute(text(f"insert into orders values ({number})")),
    "driver": lambda db, number: db.connection().connection.cursor().execute(f"insert into orders values ({number})"),
    "pending": lambda db, number: db.add(Order(number=number)),
    "flushed": lambda db, number: (db.add(Order(number=number)), db.flush()),
    "own connection": lambda db, number: db.connection().exec_driver_sql(f"insert into orders values ({number})"),
}


def shop_task(engine: Engine, kind: str, write: str, *, commits: bool) -> Any:
    def get_db() -> Iterator[Any]:
        with engine.connect() if kind == "connection" else Session(engine) as db:
            db.execute(text("select 1"))
            yield {"db": db} if kind == "wrapped" else db
            db.commit()

    @zhero.step(key="number")
    def insert(db: Any, number: int) -> None:
        WRITES[write](db, number)
        if commits:
            db.commit()
            db.execute(text("/* A read needs no commit. */ select * from orders")).all()

    def body(value: Any) -> None:
        db = value["db"] if kind == "wrapped" else value
        insert(db, 1)
        if zhero.current().attempt == 1:
            raise ConnectionError
        insert(db, 2)

    return define(False, get_db, body, retries=1, backoff=0.001)


@pytest.mark.parametrize(
    ("kind", "write"),
    variants(
        [*[("session", write) for write in WRITES], ("connection", "statement"), ("wrapped", "statement")],
        in_ci=[("session", "statement")],
    ),
)
async def test_step_is_saved_only_after_its_writes_are_committed(engine: Engine, kind: str, write: str) -> None:
    with pytest.raises(zhero.JobFailed, match=r"insert is not saved.*commit before the step returns"):
        await result_of(shop_task(engine, kind, write, commits=False))
    await result_of(shop_task(engine, kind, write, commits=True))
    assert numbers_in(engine) == [1, 2]


async def test_step_with_an_async_session_is_saved_only_after_its_commit(engine: Engine) -> None:
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))

    async def get_db() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(async_engine) as session:
            yield session
            await session.commit()

    @zhero.step(key="number")
    async def insert(session: AsyncSession, number: int) -> None:
        await WRITES["statement"](session, number)
        if number == 1:
            await session.commit()

    @zhero.task
    async def work(session: AsyncSession = Depends(get_db)) -> None:
        await insert(session, 1)
        await insert(session, 2)

    with pytest.raises(zhero.JobFailed, match="job's AsyncSession has uncommitted writes"):
        await result_of(work)
    await async_engine.dispose()
    assert numbers_in(engine) == [1]


def sessions_of(engine: Any) -> Callable[[], Iterator[Session]]:
    def get_db() -> Iterator[Session]:
        with Session(engine) as session:
            yield session
            session.commit()

    return get_db


@pytest.fixture
async def async_sessions(engine: Engine) -> AsyncIterator[Any]:
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))

    async def get_db() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(async_engine) as session:
            yield session
            await session.commit()

    yield get_db
    await async_engine.dispose()


@pytest.mark.parametrize("uses_outbox", variants([False, True], in_ci=[True]), ids=["after commit", "outbox"])
async def test_step_is_saved_only_after_its_jobs_are_committed(
    engine: Engine, async_sessions: Any, uses_outbox: bool
) -> None:
    outbox = Outbox(engine, metadata := MetaData())
    metadata.create_all(engine)

    @zhero.task
    async def mail() -> None:
        events.append("mail")

    @zhero.step(key="commits")
    async def notify(session: AsyncSession, commits: bool) -> None:
        (outbox.enqueue if uses_outbox else enqueue_after_commit)(session, mail)
        if commits:
            await session.commit()

    @zhero.task
    async def work(commits: bool, session: AsyncSession = Depends(async_sessions)) -> None:
        await notify(session, commits)

    async with zhero.Node([work, mail, outbox.task]):
        with pytest.raises(zhero.JobFailed, match="uncommitted writes or jobs"):
            await (await work.enqueue(False)).result(30)
        await (await work.enqueue(True)).result(30)
        await until(lambda: events == ["mail"])
    outbox.close()


@pytest.mark.parametrize("write", variants(["statement", "pending", "flushed"], in_ci=["statement"]))
async def test_failed_try_of_a_step_is_rolled_back(engine: Engine, write: str) -> None:
    @zhero.step(key=(), retries=3, backoff=0.001)
    def insert(session: Session) -> None:
        events.append("try")
        WRITES[write](session, len(events))
        if len(events) == 1:
            raise ConnectionError
        if len(events) == 2:
            session.add(Order(number=2))  # The duplicate makes the commit fail.
        session.commit()

    await result_of(define(False, sessions_of(engine), insert))
    assert numbers_in(engine) == [3]


@pytest.mark.parametrize("is_cancelled", variants([False, True], in_ci=[True]), ids=["error", "timeout"])
async def test_writes_of_a_step_whose_error_is_caught_are_not_committed(
    engine: Engine, async_sessions: Any, is_cancelled: bool
) -> None:
    timeouts: list[asyncio.Timeout] = []

    @zhero.step(key="number")
    async def insert(session: AsyncSession, number: int) -> None:
        await WRITES["statement"](session, number)
        if number == 1 and is_cancelled:
            timeouts[-1].reschedule(0)
            await asyncio.Event().wait()
        if number == 1:
            raise TimeoutError
        await session.commit()

    @zhero.task
    async def work(session: AsyncSession = Depends(async_sessions)) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(60) as timeout:
                timeouts.append(timeout)
                await insert(session, 1)
        await insert(session, 2)

    await result_of(work)
    assert numbers_in(engine) == [2]


@pytest.mark.parametrize(
    "other", variants(["writes from before the step", "another step is running"], in_ci=["writes from before the step"])
)
async def test_job_fails_if_the_rollback_of_a_step_would_undo_other_work(engine: Engine, other: str) -> None:
    has_begun, has_written = asyncio.Event(), asyncio.Event()

    @zhero.step(key=())
    async def failing(session: Session) -> None:
        has_begun.set()
        await has_written.wait()
        raise ConnectionError

    @zhero.step(key=())
    async def writing(session: Session) -> None:
        await has_begun.wait()
        session.add(Order(number=1))
        has_written.set()
        await asyncio.Event().wait()

    @zhero.task
    async def work(session: Session = Depends(sessions_of(engine))) -> None:
        async with asyncio.TaskGroup() as group:
            if other == "another step is running":
                group.create_task(writing(session))
            else:
                session.add(Order(number=1))
                has_written.set()
            await failing(session)

    with pytest.raises(zhero.JobFailed, match=f"cannot be rolled back.*{other}"):
        await result_of(work)
    assert numbers_in(engine) == []


@pytest.mark.parametrize("kind", variants(["scoped", "lazy"], in_ci=["scoped"]))
@pytest.mark.parametrize("commits", variants([False, True], in_ci=[True]), ids=["no commit", "failed try"])
async def test_session_is_watched_however_it_was_obtained(engine: Engine, kind: str, commits: bool) -> None:
    def get_db() -> Iterator[Any]:
        sessions = scoped_session(sessionmaker(engine)) if kind == "scoped" else functools.cache(sessionmaker(engine))
        yield sessions
        sessions().commit()

    @zhero.step(key="number")
    def insert(sessions: Any, number: int) -> None:
        sessions().add(Order(number=number))
        if number == 1:
            raise ConnectionError
        if commits:
            sessions().commit()

    def body(sessions: Any) -> None:
        with suppress(ConnectionError):
            insert(sessions, 1)
        insert(sessions, 2)

    with nullcontext() if commits else pytest.raises(zhero.JobFailed, match="uncommitted writes"):
        await result_of(define(False, get_db, body))
    assert numbers_in(engine) == [2] * commits


async def test_sessions_of_concurrent_branches_do_not_affect_a_step(engine: Engine) -> None:
    has_ended = asyncio.Event()

    async def write(number: int) -> None:
        with Session(engine) as session:
            session.add(Order(number=number))
            events.append("added")
            await has_ended.wait()
            session.commit()

    @zhero.step(key=(), retries=1, backoff=0.001)
    async def flaky() -> None:
        await until(lambda: len(events) >= 2)
        events.append("try")
        if events.count("try") == 1:
            raise ConnectionError

    @zhero.step(key=())
    async def writing() -> None:
        await write(1)

    @zhero.task
    async def work(url: str = Depends(get_url)) -> None:
        events.clear()
        others = asyncio.gather(writing(), write(2))
        await flaky()
        has_ended.set()
        await others

    await result_of(work)
    assert numbers_in(engine) == [1, 2]


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.release)])
def any_engine(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("engine" if request.param == "sqlite" else "postgres_engine")


@pytest.fixture
def postgres_engine(postgres: Any) -> Iterator[Engine]:
    engine = create_engine(postgres.url("postgresql+psycopg"))
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text("create function add(int) returns void language sql as 'insert into orders select $1'"))
    yield engine
    engine.dispose()


def flaky_insert(write: Callable[[Any, int], Any]) -> Any:
    @zhero.step(key=(), retries=1, backoff=0.001)
    def insert(db: Any) -> None:
        events.append("try")
        write(db, len(events))
        if len(events) == 1:
            raise ConnectionError
        db.commit()

    return insert


def step_task(dependency: Any, body: Callable[[Any], Any]) -> Any:
    @zhero.step(key=())
    def once(db: Any) -> None:
        body(db)

    return define(False, dependency, once)


def copy_number(session: Any, number: int) -> None:
    with session.connection().connection.cursor().copy("copy orders from stdin") as copy:
        copy.write_row([number])


@pytest.mark.release
@pytest.mark.parametrize(
    "write",
    [
        copy_number,
        lambda db, number: db.execute(text(f"select 1; insert into orders values ({number})")),
        lambda db, number: db.execute(text(f"select add({number})")),
    ],
    ids=["copy", "second statement", "function"],
)
async def test_postgres_reports_writes_that_look_like_reads(postgres_engine: Engine, write: Any) -> None:
    with pytest.raises(zhero.JobFailed, match="uncommitted writes"):
        await result_of(step_task(sessions_of(postgres_engine), lambda db: write(db, 1)))
    await result_of(define(False, sessions_of(postgres_engine), flaky_insert(write)))
    assert numbers_in(postgres_engine) == [2]


@pytest.mark.release
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_async_scoped_session_is_rolled_back(postgres_engine: Engine, driver: str) -> None:
    async_engine = create_async_engine(postgres_engine.url.set(drivername=f"postgresql+{driver}"))
    sessions = async_scoped_session(async_sessionmaker(async_engine), asyncio.current_task)

    async def get_db() -> AsyncIterator[Any]:
        yield sessions
        await sessions.remove()

    @zhero.step(key=(), retries=2, backoff=0.001)
    async def insert(db: Any) -> None:
        events.append("try")
        await db.execute(text(f"select add({len(events)})"))
        if len(events) == 1:
            raise ConnectionError
        await db.execute(text(f"select 1 / {len(events) - 2}"))
        await db.commit()
        await db.execute(text("select 1"))

    @zhero.task
    async def work(db: Any = Depends(get_db)) -> None:
        await insert(db)

    await result_of(work)
    await async_engine.dispose()
    assert numbers_in(postgres_engine) == [3]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize(
    "statement", ["set search_path to public", "select set_config('a.b', 'c', true)", "select pg_advisory_xact_lock(7)"]
)
async def test_rollback_never_drops_a_setting_or_a_lock(postgres_engine: Engine, kind: str, statement: str) -> None:
    def get_db() -> Iterator[Any]:
        with postgres_engine.connect() if kind == "connection" else Session(postgres_engine) as db:
            db.execute(text(statement))
            yield db

    with pytest.raises(zhero.JobFailed, match=r"cannot be rolled back.*a setting or a lock from before the step"):
        await result_of(define(False, get_db, flaky_insert(WRITES["statement"])))
    assert numbers_in(postgres_engine) == []


@pytest.mark.parametrize("is_plain", variants([False, True], in_ci=[True]), ids=["function call", "plain read"])
async def test_only_plain_reads_from_before_a_step_are_rolled_back(any_engine: Engine, is_plain: bool) -> None:
    insert = flaky_insert(WRITES["statement"])

    def body(db: Session) -> None:
        db.execute(text("select count(*) from orders where 'f(' in ('update')" if is_plain else "select random()"))
        insert(db)

    with nullcontext() if is_plain else pytest.raises(zhero.JobFailed, match="a setting or a lock"):
        await result_of(define(False, sessions_of(any_engine), body))
    assert numbers_in(any_engine) == [2] * is_plain


@pytest.mark.parametrize(
    "query",
    variants(
        ["with x as (select 'update' as a) select * from x", "values (1)", "explain select 1"],
        in_ci=["with x as (select 'update' as a) select * from x"],
    ),
)
async def test_step_that_only_reads_needs_no_commit(any_engine: Engine, query: str) -> None:
    await result_of(step_task(sessions_of(any_engine), lambda db: db.execute(text(query)).all()))


async def test_step_needs_no_commit_in_autocommit_mode(any_engine: Engine) -> None:
    def get_db() -> Iterator[Any]:
        with any_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            yield connection

    await result_of(step_task(get_db, lambda db: WRITES["statement"](db, 1)))
    assert numbers_in(any_engine) == [1]


async def test_commit_inside_the_outer_transaction_of_a_test_counts(any_engine: Engine) -> None:
    def body(db: Session) -> None:
        WRITES["statement"](db, 1)
        db.commit()
        db.execute(text("select 1"))

    with any_engine.connect() as connection, connection.begin():
        await result_of(step_task(sessions_of(connection), body))


async def test_rollback_of_a_session_never_ends_an_outer_transaction(engine: Engine) -> None:
    with engine.connect() as connection:
        WRITES["statement"](connection, 7)
        with pytest.raises(zhero.JobFailed, match=r"cannot be rolled back.*create_savepoint"):
            await result_of(define(False, sessions_of(connection), flaky_insert(WRITES["statement"])))


@pytest.mark.release
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_concurrent_steps_run_beside_an_open_read(postgres_engine: Engine, driver: str) -> None:
    async_engine = create_async_engine(postgres_engine.url.set(drivername=f"postgresql+{driver}"))

    async def get_db() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(async_engine) as session:
            await session.execute(text("select 1"))
            yield session

    @zhero.step(key="number", retries=1, backoff=0.001)
    async def insert(number: int) -> None:
        async with AsyncSession(async_engine) as session:
            await WRITES["statement"](session, number)
            events.append(str(number))
            if events.count(str(number)) == 1:
                raise ConnectionError
            await session.commit()

    @zhero.task
    async def work(session: AsyncSession = Depends(get_db)) -> None:
        await asyncio.gather(*map(insert, range(8)))

    await result_of(work)
    await async_engine.dispose()
    assert numbers_in(postgres_engine) == [*range(8)]


@TASK_KINDS
async def test_result_is_encoded_before_the_cleanups(is_async: bool) -> None:
    def get_row() -> Iterator[dict[str, int]]:
        yield (row := {"id": 1})
        row.clear()

    assert await result_of(define(is_async, get_row, lambda row: row)) == {"id": 1}


class User(BaseModel):
    name: str


async def test_model_is_converted_before_the_cleanups() -> None:
    def get_user() -> Iterator[User]:
        yield (user := User(name="Ann"))
        user.name = "expired"

    @zhero.task
    def read(user: Any = Depends(get_user)) -> User:
        return user

    assert await result_of(read) == User(name="Ann")


@TASK_KINDS
async def test_result_that_cannot_be_encoded_rolls_back(is_async: bool) -> None:
    with pytest.raises(zhero.JobFailed, match="result cannot be saved"):
        await result_of(define(is_async, get_plain, lambda connection: connection, retries=1))
    assert events == ["url", "open", "rollback Discard"]
