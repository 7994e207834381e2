"""Every public duration accepts a string such as "30s", and refuses another string with an error that has an example.

`test_table_has_every_public_duration` finds the places in the source, so a new duration needs a row in `PLACES`.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import pytest

import zhero
from tests.api_reference import PUBLIC_MODULES
from tests.support.docstrings import definition_of as find_definition
from tests.support.docstrings import exports_of, source_of
from tests.support.seeds import variants
from zhero import ConfigError, JobFailed, ParamsInvalid, TaskInvalid
from zhero._api.tasks.template import definition_of
from zhero.testing import TestNode, check_replay

pytestmark = pytest.mark.anyio

START = datetime(2030, 1, 1, tzinfo=UTC)
Probe = Callable[[TestNode, str], Awaitable[object]]


class Place(NamedTuple):
    """`probe` passes a string to one place. It returns `expected` for `text`, by default a length in minutes."""

    probe: Probe
    error: type[Exception] = ParamsInvalid
    text: str = "1.5h"
    expected: object = 90


def wait(probe: Probe, error: type[Exception] = ParamsInvalid) -> Place:
    """Describe the time limit of a wait in real time. `probe` waits for something that does not happen."""

    async def times_out(node: TestNode, text: str) -> object:
        try:
            return await probe(node, text)
        except TimeoutError:
            return "timed out"

    return Place(times_out, error, "20ms", "timed out")


def minutes_after(at: datetime | None) -> int:
    assert at is not None
    return round((at - START) / timedelta(minutes=1))


approval = zhero.Message("approval", bool)
hourly = zhero.Limit("hourly", rate="1/h")


@zhero.task(limits=[hourly])
async def limited() -> None: ...


@zhero.task
async def nothing() -> None: ...


@zhero.task
async def fail() -> None:
    raise ValueError


@zhero.task
async def hang(timeout: str | None = None) -> None:
    if timeout is not None:
        zhero.current().set_timeout(timeout)
    await asyncio.Event().wait()


async def fail_once() -> None:
    raise ConnectionError


@zhero.task(retries=1, retry_on=ConnectionError)
async def postpone(way: str, text: str) -> None:
    if way == "sleep":
        await zhero.sleep(text)
    elif way == "receive":
        await approval.receive(timeout=text)
    elif way == "step":
        await zhero.step(retries=1, backoff=zhero.Backoff(text, max_ms="1d", jitter=0))(fail_once)()
    else:
        raise getattr(zhero, way)(run_in=text)


@zhero.task
def postpone_sync(way: str, text: str) -> None:
    if way == "sleep":
        zhero.sleep_sync(text)
    else:
        approval.receive_sync(timeout=text)


@pytest.fixture
async def node() -> AsyncIterator[TestNode]:
    async with TestNode([limited, nothing, fail, hang, postpone, postpone_sync], now=START) as node:
        yield node
        await node.aclose(0)


# --- probes -------------------------------------------------------------------------------------------------------


def option(name: str, read_ms: str, wrap: Callable[[str], object] = str, **others: Any) -> Place:
    async def probe(node: TestNode, text: str) -> float:
        value: Any = definition_of(zhero.task(**{name: wrap(text)}, **others)(fail_once)).options
        for attribute in read_ms.split("."):
            value = getattr(value, attribute)
        return value / 60_000

    return Place(probe, TaskInvalid)


def setting(name: str) -> Place:
    async def probe(node: TestNode, text: str) -> float:
        return getattr(zhero.Node(data_dir="./never-opened", **{name: text}).settings, name) / 60

    return Place(probe, ConfigError, "30m", 30)


def postponed(way: str, task: Any = postpone) -> Place:
    async def probe(node: TestNode, text: str) -> int:
        job = await task.enqueue(way, text)
        if await node.advance():
            await job.result()
        view = await job.view()
        return minutes_after((view.reason and view.reason.until) or view.run_at)

    return Place(probe, JobFailed)


def cut_off(count: Callable[[TestNode, str], Awaitable[int]], expected: list[int]) -> Place:
    """Describe an argument that means how long ago. `count` is called 80 and 100 minutes after two jobs."""

    async def probe(node: TestNode, text: str) -> list[int]:
        await count(node, text)
        await fail.enqueue()
        await nothing.options(run_in="1d").enqueue()
        await node.advance("80m")
        early = await count(node, text)
        await node.advance("20m")
        return [early, await count(node, text)]

    return Place(probe, expected=expected)


async def count_history(argument: str, node: TestNode, text: str) -> int:
    return len(await node.history(fail, **{argument: text}))


async def count_failures(argument: str, node: TestNode, text: str) -> int:
    points = (await node.timeline(fail, **{"since": "5h", argument: text})).tasks.get("fail", ())
    return sum(point.failed for point in points)


async def run_in(node: TestNode, text: str) -> int:
    return minutes_after((await (await nothing.options(run_in=text).enqueue()).view()).run_at)


async def reschedule(node: TestNode, text: str) -> int:
    job = await nothing.options(run_in="1d").enqueue()
    await node.reschedule(job.id, run_in=text)
    return minutes_after((await job.view()).run_at)


async def erase(node: TestNode, text: str) -> tuple[str, ...]:
    return (await node.erase(tags={"tenant": "acme"}, timeout=text)).silent


async def expires(node: TestNode, text: str) -> list[str | None]:
    jobs = []
    for length in ("89m", "91m"):
        await node.pause(nothing, until=length)
        jobs.append(await nothing.options(expires=text).enqueue())
        await node.advance("2h")
    return [(await job.view()).status for job in jobs]


async def plan(argument: str, node: TestNode, text: str) -> object:
    schedule = await node.plan("report", nothing, **{"frequency": "1m", argument: text})
    return minutes_after(schedule.until if argument == "until" else schedule.next_at)


async def set_limit(node: TestNode, text: str) -> int:
    await node.set_limit(nothing, running=1, until=text)
    return minutes_after((await node.limit_overrides())[0].until)


async def pause(node: TestNode, text: str) -> int:
    await node.pause(nothing, until=text)
    return minutes_after((await node.status()).pauses[0].until)


async def flow_result(node: TestNode, text: str) -> object:
    flow = zhero.Flow("flow", result_ttl=text)
    flow.add(nothing)
    job = await flow.enqueue()
    await node.advance("80m")  # By default, the result is kept for one minute.
    return await node.result(job.id)


async def step_backoff(node: TestNode, text: str) -> object:
    return zhero.step(retries=1, backoff=text)(fail_once).__name__


async def longest_backoff(node: TestNode, text: str) -> int:
    task = zhero.task(retries=1, backoff=zhero.Backoff("1d", max_ms=text, jitter=0))(fail_once)
    node.set_tasks([task])
    job = await task.enqueue()
    await node.advance()
    return minutes_after((await job.view()).run_at)


async def set_timeout(node: TestNode, text: str) -> object:
    try:
        return await (await hang.enqueue(text)).result()
    except zhero.JobTimedOut:
        return "timed out"


def job_wait(method: str) -> Place:
    async def probe(node: TestNode, text: str) -> object:
        call = getattr(await hang.enqueue(), method)
        return await (call(text) if inspect.iscoroutinefunction(call) else asyncio.to_thread(call, text))

    return wait(probe)


async def wait_accepted(node: TestNode, text: str) -> None:
    await asyncio.to_thread((await nothing.enqueue()).wait_accepted, text)


async def hub_result(node: TestNode, text: str) -> object:
    return await node.result((await hang.enqueue()).id, text)


async def job_stream(node: TestNode, text: str) -> object:
    job = await hang.enqueue()
    return await asyncio.to_thread(lambda: [*job.stream_sync(timeout=text)])


async def hub_stream(node: TestNode, text: str) -> object:
    job = await hang.enqueue()
    return await asyncio.to_thread(lambda: [*node.stream_sync(job.id, timeout=text)])


async def take(node: TestNode, text: str) -> None:
    await hourly.take()
    await asyncio.to_thread(hourly.take_sync, 1, text)


async def connect(node: TestNode, text: str) -> object:
    with pytest.raises(zhero.NotReached):
        async with zhero.Client("no-such-cluster", timeout=text):
            pass
    return "timed out"


async def replay_timeout(node: TestNode, text: str) -> object:
    may_hang = False

    @zhero.task(name="replayed")
    async def replayed() -> None:
        if may_hang:
            await asyncio.Event().wait()
        await zhero.sleep("1d")

    with TemporaryDirectory() as folder:
        async with TestNode([replayed]) as own:
            await own.enqueue(replayed)
            await own.advance()
            await own.export_jobs(file := Path(folder, "jobs.jsonl"))
        may_hang = True
        (failure,) = check_replay(file, [replayed], timeout=text)
    return "timed out" if "JobTimedOut" in failure.error else failure.error


def in_thread(method: Callable[..., object]) -> Callable[..., Awaitable[object]]:
    return partial(asyncio.to_thread, method)


def advance(method: Callable[..., Awaitable[object]]) -> Place:
    async def probe(node: TestNode, text: str) -> int:
        await method(node, text)
        return minutes_after((await (await nothing.options(run_in=1).enqueue()).view()).run_at)

    return Place(probe, ValueError)


def advance_timeout(method: Callable[..., Awaitable[object]]) -> Place:
    async def probe(node: TestNode, text: str) -> object:
        await hang.enqueue()
        return await method(node, timeout=text)

    return wait(probe)


async def inline_timeout(node: TestNode, text: str) -> object:
    inline = TestNode([hang], inline=True)
    inline.inline_timeout = text
    await inline.__aenter__()
    try:
        return await hang.on(inline).enqueue()
    finally:
        await inline.aclose(0)


def drain(stop: Callable[..., Awaitable[object]]) -> Place:
    async def probe(node: TestNode, text: str) -> str:
        await hang.enqueue()
        await asyncio.wait_for(stop(node, drain_timeout=text), 20)  # The default drain would take longer.
        return node.state

    return Place(probe, ConfigError, "20ms", "closed")


async def serve_until_signal(node: TestNode, drain_timeout: str) -> None:
    serving = asyncio.ensure_future(zhero.serve(node, drain_timeout=drain_timeout))
    await asyncio.sleep(0)  # `serve` installs its signal handlers before it first waits.
    if not serving.done():
        signal.raise_signal(signal.SIGTERM)
    await serving


PLACES = {
    "Task.frequency": option("frequency", "spec.frequency_ms"),
    "Task.jitter": option("jitter", "spec.jitter_ms", cron="@daily"),
    "Task.max_late": option("max_late", "spec.max_late_ms", cron="@daily"),
    "Task.timeout": option("timeout", "timeout_ms"),
    "Task.backoff": option("backoff", "backoff.first_ms"),
    "Task.grace": option("grace", "child.grace_ms", executor="process"),
    "Task.result_ttl": option("result_ttl", "spec.result_ttl_ms"),
    "Task.expires": option("expires", "spec.expires_ms"),
    "Unique.per": option("unique", "spec.unique.per_ms", lambda text: zhero.Unique(per=text)),
    "Unique.max_wait": option(
        "unique", "spec.unique.max_wait_ms", lambda text: zhero.Unique(then="replace", max_wait=text)
    ),
    "Backoff.first_ms": postponed("step"),
    "Backoff.max_ms": Place(longest_backoff, TaskInvalid),
    "JobKeywords.run_in": Place(run_in),
    "JobKeywords.expires": Place(expires, expected=["succeeded", "expired"]),
    "Flow(result_ttl)": Place(flow_result, TaskInvalid, expected=None),
    "step(backoff)": Place(step_backoff, TaskInvalid, expected="fail_once"),
    "Retry(run_in)": postponed("Retry"),
    "Snooze(run_in)": postponed("Snooze"),
    "sleep(until)": postponed("sleep"),
    "sleep_sync(until)": postponed("sleep", postpone_sync),
    "Message.receive(timeout)": postponed("receive"),
    "Message.receive_sync(timeout)": postponed("receive", postpone_sync),
    "Context.set_timeout(timeout)": wait(set_timeout, JobFailed),
    "Job.result(timeout)": job_wait("result"),
    "Job.result_sync(timeout)": job_wait("result_sync"),
    "Job.outcomes(timeout)": job_wait("outcomes"),
    "Job.wait_accepted(timeout)": Place(wait_accepted, expected=None),
    "Limit.take_sync(timeout)": wait(take),
    "Job.stream_sync(timeout)": wait(job_stream),
    "Hub.result(timeout)": wait(hub_result),
    "Hub.stream_sync(timeout)": wait(hub_stream),
    "Hub.reschedule(run_in)": Place(reschedule),
    "Hub.erase(timeout)": Place(erase, expected=()),
    "Hub.plan(frequency)": Place(partial(plan, "frequency")),
    "Hub.plan(until)": Place(partial(plan, "until")),
    "Hub.pause(until)": Place(pause),
    "Hub.set_limit(until)": Place(set_limit),
    "Hub.retry_failed(until)": cut_off(lambda node, text: node.retry_failed(until=text), [0, 1]),
    "Hub.discard_failed(until)": cut_off(lambda node, text: node.discard_failed(until=text), [0, 1]),
    "Hub.cancel_waiting(until)": cut_off(lambda node, text: node.cancel_waiting(nothing, until=text), [0, 1]),
    "Hub.history(since)": cut_off(partial(count_history, "since"), [1, 0]),
    "Hub.history(until)": cut_off(partial(count_history, "until"), [0, 1]),
    "Hub.timeline(since)": cut_off(partial(count_failures, "since"), [1, 0]),
    "Hub.timeline(until)": cut_off(partial(count_failures, "until"), [0, 1]),
    "Client(timeout)": wait(connect, ConfigError),
    **{
        f"Node({name})": setting(name)
        for name in ("accept_timeout", "drain_timeout", "solo_after", "stuck_after", "crash_delay", "id_ttl", "history")
    },
    "Node.aclose(drain_timeout)": drain(TestNode.aclose),
    "Node.stop(drain_timeout)": drain(in_thread(TestNode.stop)),
    "serve(drain_timeout)": drain(serve_until_signal),
    "check_replay(timeout)": wait(replay_timeout),
    "TestNode.advance(seconds)": advance(TestNode.advance),
    "TestNode.advance_sync(seconds)": advance(in_thread(TestNode.advance_sync)),
    "TestNode.advance(timeout)": advance_timeout(TestNode.advance),
    "TestNode.advance_sync(timeout)": advance_timeout(in_thread(TestNode.advance_sync)),
    "TestNode.inline_timeout(timeout)": wait(inline_timeout),
}
FORWARDED = {"run(drain_timeout)", "CeleryNode.stop(drain_timeout)", "CeleryNode.aclose(drain_timeout)"}
"""The arguments that are only passed on to `serve` or to the method of `Node`."""
RESULTS = {"Plan.frequency", "Timeline.step"}
"""The attributes of objects that zhero returns."""


@pytest.mark.parametrize("name", variants(PLACES, in_ci=["Task.frequency"]))
async def test_duration_accepts_a_string(node: TestNode, name: str) -> None:
    place = PLACES[name]
    assert await place.probe(node, place.text) == place.expected


@pytest.mark.parametrize("text", variants(["soon", "30"], in_ci=["soon"]))
@pytest.mark.parametrize("name", variants(PLACES, in_ci=["Task.frequency"]))
async def test_invalid_string_is_refused_with_an_example(node: TestNode, name: str, text: str) -> None:
    place = PLACES[name]
    with pytest.raises(place.error, match=r'such as "\d+[sm]"'):
        await place.probe(node, text)


@pytest.mark.parametrize(
    "options",
    variants([{"run_in": "soon"}, {"expires": "soon"}, {"run_in": "9" * 400 + "w"}], in_ci=[{"run_in": "soon"}]),
)
async def test_invalid_job_option_queues_nothing(node: TestNode, options: dict[str, Any]) -> None:
    with pytest.raises(ParamsInvalid):
        await node.enqueue(nothing, **options)
    assert await node.advance("1d") == []


def test_duration_in_place_of_a_time_suggests_run_in() -> None:
    with pytest.raises(ParamsInvalid, match="use `run_in`"):
        nothing.options(run_at="30s")  # type: ignore[arg-type]


def test_task_class_can_have_a_string_in_expires() -> None:
    class Invite(zhero.Task):
        name = "invite"
        expires = "30d"

        def run(self) -> None: ...

    assert definition_of(Invite()).spec.expires_ms == 30 * 86_400_000


# --- finding the places -------------------------------------------------------------------------------------------

_TYPE = re.compile(r"\b(timedelta|Duration)\b")
_NAME = re.compile(r"timeout|delay$|interval|seconds|frequency|_ttl$|_in$|_after$")


def annotations_in(definition: ast.AST, owner: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the place, the name and the annotation of each public parameter and attribute of a class or function."""
    match definition:
        case ast.ClassDef(name=name, body=body):
            for statement in body:
                yield from annotations_in(statement, f"{name}.")
        case ast.AnnAssign(target=ast.Name(name), annotation=annotation) if not name.startswith("_"):
            yield f"{owner}{name}", name, ast.unparse(annotation)
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) if name == "__init__" or name[0] != "_":
            function = f"{owner}{name}".removesuffix(".__init__")
            for argument in (*definition.args.posonlyargs, *definition.args.args, *definition.args.kwonlyargs):
                yield f"{function}({argument.arg})", argument.arg, ast.unparse(argument.annotation or ast.Constant(""))


def public_durations() -> dict[str, str]:
    """Return the annotation of each place that has the type or the name of a duration."""
    names = [(find_definition(module, name)[0], name) for module in PUBLIC_MODULES for name in exports_of(module)]
    return {
        place: annotation
        for module, public_name in (*names, ("zhero._api.tasks.job_options", "JobKeywords"))
        for statement in ast.parse(source_of(module).read_text(encoding="utf-8")).body
        if getattr(statement, "name", "") == public_name
        for place, name, annotation in annotations_in(statement)
        if (_TYPE.search(annotation) or _NAME.search(name)) and place not in RESULTS
    }


@pytest.mark.release
def test_table_has_every_public_duration() -> None:
    found = public_durations()
    assert found.keys() == PLACES.keys() | FORWARDED
    assert [place for place, annotation in found.items() if not re.search(r"\b(Duration|str)\b", annotation)] == []


def test_client_refuses_a_timeout_that_is_not_positive():
    with pytest.raises(zhero.ConfigError, match="leaves no time for a reply"):
        zhero.Client("no-such-cluster", timeout=-5)
