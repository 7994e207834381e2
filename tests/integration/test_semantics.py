"""End-to-end tests of the public API on one node."""

from __future__ import annotations

import asyncio
import logging
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.seeds import variants
from tests.support.waiting import until

TIMEOUT_S = 20.0

QUEUES = ("global", "local", "delayed", "processing")

EVERYTHING: dict[str, Any] = {
    "moment": datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
    "span": timedelta(milliseconds=1500),
    "money": Decimal("10.50"),
    "uuid": UUID(int=7),
    "many": {1, 2, 3},
    "frozen": frozenset({"a"}),
    "pair": (1, (2, [3])),
    "bytes": b"\x00\xff",
    "text": "\N{SNOWMAN}",
    "big": 2**200,
    "negative": -(2**64),
    "keys": {1: "int", "1": "text", (1, 2): "tuple"},
    "none": None,
    "flag": True,
    "number": 0.1,
}


@zhero.task
async def same(**params: Any) -> dict[str, Any]:
    return params


@zhero.task
def same_in_a_thread(**params: Any) -> dict[str, Any]:
    return params


@zhero.task(executor="process")
def same_in_a_process(**params: Any) -> dict[str, Any]:
    return params


async def lengths(node: zhero.Node) -> dict[str, int]:
    return {queue: await job_count(node, queue) for queue in QUEUES}


def types_of(value: Any) -> Any:
    """Return the nested types of `value`, because equality alone does not distinguish 1 from True."""
    if isinstance(value, dict):
        return {key: (type(key), types_of(item)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [types_of(item) for item in value]
    return type(value)


# --- inline runs ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("scope", variants(["any", "all"], in_ci=["any"]))
def test_running_a_task_inline_changes_no_queue_or_schedule(scope: Any) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()

    @zhero.task(scope=scope, frequency="1h")
    async def sweep(fail: bool = False) -> str:
        started.set()
        await proceed.wait()
        if fail:
            raise LookupError("nothing to sweep")
        return "swept"

    async def main() -> None:
        async with zhero.Node([sweep], workers=1, drain_timeout=0) as node:
            before = await lengths(node), (await node.status()).plans, await node.all_jobs()
            assert before[0] == {"global": 0, "local": 0, "delayed": 1, "processing": 0}
            running = asyncio.ensure_future(sweep.run())
            await started.wait()
            assert await lengths(node) == before[0]
            proceed.set()
            assert await running == "swept"
            with pytest.raises(LookupError, match="nothing to sweep"):
                await sweep.run(fail=True)
            with pytest.raises(LookupError):
                await node.task({"name": "sweep", "params": {"fail": True}}).run()
            assert await node.task({"name": "sweep"}).run() == "swept"
            (schedule,) = (await node.status()).plans
            assert (schedule.number, schedule.stopped) == (before[1][0].number, False)
            assert await lengths(node) == before[0]
            assert {job: item.run_at for job, item in (await node.all_jobs()).items()} == {
                job: item.run_at for job, item in before[2].items()
            }

    asyncio.run(main())


# --- runAction --------------------------------------------------------------------------------------------------------


def test_job_fails_if_the_requested_function_is_unknown_or_raises_an_exception(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        async with zhero.Node(drain_timeout=5) as node:

            @node.action
            async def refuse(message: str) -> None:
                raise PermissionError(message)

            with pytest.raises(zhero.ParamsInvalid, match="'action' is missing"):
                await node.enqueue("runAction", {"message": "not today"})
            for params, message in [
                ({"action": "refuse", "message": "not today"}, "not today"),
                ({"action": "refuse"}, "'message' is missing"),
                ({"action": "nothing"}, "no action named 'nothing'"),
            ]:
                with pytest.raises(zhero.JobFailed, match=message):
                    await (await node.enqueue("runAction", params)).result(TIMEOUT_S)
                with pytest.raises((PermissionError, zhero.TaskError), match=message):
                    await node.task({"name": "runAction", "params": params}).run()
            assert (await node.stats()).tasks["runAction"]["dead"] == 3

    asyncio.run(main())
    assert len([item for item in caplog.records if item.levelno == logging.ERROR]) == 3


# --- tasks without a schedule -----------------------------------------------------------------------------------------


def test_task_without_the_frequency_option_gets_no_schedule() -> None:
    @zhero.task(frequency=0)
    async def never() -> str:
        return "asked"

    async def main() -> None:
        async with zhero.Node([never], drain_timeout=5) as node:
            assert (await node.status()).plans == ()
            assert await lengths(node) == dict.fromkeys(QUEUES, 0)
            assert await (await never.enqueue()).result(TIMEOUT_S) == "asked"
            assert await never.run() == "asked"

    asyncio.run(main())


# --- an accepted job is stored ----------------------------------------------------------------------------------------


def test_enqueue_raises_when_node_is_full_or_not_running() -> None:
    async def main() -> None:
        node = zhero.Node([same], workers=0, max_bytes=300, drain_timeout=0)
        with pytest.raises(zhero.NotRunning):
            await node.enqueue(same)
        async with node:
            jobs = [await same.enqueue(text="x" * 90) for _ in range(3)]
            with pytest.raises(zhero.QueueFull, match="max_bytes"):
                await same.enqueue(text="x" * 90)
            assert list(await node.all_jobs()) == [job.id for job in jobs]
        with pytest.raises(zhero.NotRunning):
            await node.enqueue(same)

    asyncio.run(main())


# --- arguments --------------------------------------------------------------------------------------------------------


def test_arguments_keep_their_values_and_types_however_the_task_is_run() -> None:
    async def main() -> None:
        async with zhero.Node([same, same_in_a_thread, same_in_a_process], drain_timeout=5) as node:
            for name in ("same", "same_in_a_thread", "same_in_a_process"):
                queued = await (await node.enqueue(name, EVERYTHING)).result(TIMEOUT_S)
                inline = await node.task({"name": name, "params": EVERYTHING}).run()
                assert queued == inline == EVERYTHING
                assert types_of(queued) == types_of(inline) == types_of(EVERYTHING)
            assert await (await same.enqueue()).result(TIMEOUT_S) == await same.run() == {}

    asyncio.run(main())


def test_arguments_are_copied_at_enqueue_time() -> None:
    async def main() -> None:
        async with zhero.Node([same], drain_timeout=5) as node:
            params: dict[str, Any] = {"list": [1], "dict": {"a": {1}}}
            passed = {"list": [1], "dict": {"a": {1}}}
            job = await node.enqueue("same", params)
            soon = same.enqueue_soon(**params)
            params["list"].append(2)
            params["dict"]["a"].add(2)
            params["more"] = True
            assert await job.result(TIMEOUT_S) == passed
            assert await soon.result(TIMEOUT_S) == passed
            received = await same.run(**passed)
            assert received == passed
            assert received["list"] is not passed["list"]

    asyncio.run(main())


@pytest.mark.parametrize("invalid", [object(), [1, {"deep": object()}], lambda: None, 3 + 4j])
def test_error_for_an_unserializable_argument_names_the_argument(invalid: Any) -> None:
    async def main() -> None:
        async with zhero.Node([same], drain_timeout=5) as node:
            for submit in (same.run, same.enqueue):
                with pytest.raises(zhero.ParamsInvalid, match=r"task same: params\['some'\]"):
                    await submit(some=invalid)
            with pytest.raises(zhero.ParamsInvalid, match=r"params\['some'\]"):
                node.task({"name": "same", "params": {"some": invalid}})
            assert await node.all_jobs() == {}

    asyncio.run(main())


# --- run_at -----------------------------------------------------------------------------------------------------------


def test_job_whose_due_time_is_in_the_past_runs_immediately() -> None:
    async def main() -> None:
        async with zhero.Node([same], drain_timeout=5) as node:
            long_ago = datetime(1999, 1, 1, tzinfo=UTC)
            for run_at in (0, 1, time.time() * 1000 - 5, long_ago):
                assert await (await same.options(run_at=run_at).enqueue(a=1)).result(TIMEOUT_S) == {"a": 1}
            job = await node.task({"name": "same", "runAt": 946684800000, "params": {"b": 2}}).enqueue()
            assert await job.result(TIMEOUT_S) == {"b": 2}
            assert await lengths(node) == dict.fromkeys(QUEUES, 0)

    asyncio.run(main())


def test_job_never_starts_before_its_due_time() -> None:
    started: dict[float, float] = {}

    @zhero.task
    async def note(run_at: float) -> None:
        started[run_at] = time.time() * 1000

    async def main() -> None:
        async with zhero.Node([note], drain_timeout=5):
            soon = time.time() * 1000 + 50
            jobs = [await note.options(run_at=soon + part).enqueue(soon + part) for part in (0, 0.1, 0.9, 1, 7.5, 33)]
            for job in jobs:
                await job.result(TIMEOUT_S)

    asyncio.run(main())
    assert len(started) == 6
    assert all(at >= run_at for run_at, at in started.items()), started


# --- toAnnounce -------------------------------------------------------------------------------------------------------


def test_only_errors_are_logged_for_a_job_whose_announce_option_is_false(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "zhero")

    @zhero.task
    async def loud(fail: bool = False) -> None:
        if fail:
            raise ValueError("so loud")

    @zhero.task(announce=False)
    async def quiet(fail: bool = False) -> None:
        if fail:
            raise ValueError("so quiet")

    run_count = 0

    @zhero.task(frequency="20ms", announce=False)
    async def beat() -> None:
        nonlocal run_count
        run_count += 1

    async def main() -> list[zhero.Job[Any]]:
        async with zhero.Node([loud, quiet, beat], drain_timeout=5) as node:
            announced = [await loud.options(run_in=0.01).enqueue(), await quiet.options(announce=True).enqueue()]
            unannounced = [
                await quiet.options(run_in=0.01).enqueue(),
                await loud.options(announce=False).enqueue(),
                await node.task({"name": "loud", "toAnnounce": False}).enqueue(),
            ]
            for job in (*announced, *unannounced):
                await job.result(TIMEOUT_S)
            for job in (await quiet.enqueue(fail=True), await loud.options(announce=False).enqueue(fail=True)):
                with pytest.raises(zhero.JobFailed):
                    await job.result(TIMEOUT_S)
            await until(lambda: run_count >= 3)
            lines = [item.getMessage() for item in caplog.records]
            for job in announced:
                of_job = [line for line in lines if job.id in line]
                assert [word for line in of_job for word in ("queued", "started", "succeeded") if word in line] == [
                    "queued",
                    "started",
                    "succeeded",
                ]
            return unannounced

    unannounced = asyncio.run(main())
    lines = [item.getMessage() for item in caplog.records]
    assert not [line for line in lines for job in unannounced if job.id in line]
    assert not [line for line in lines if "beat" in line and "scheduled" not in line]
    errors = [item.getMessage() for item in caplog.records if item.levelno == logging.ERROR]
    assert ["so quiet" in errors[0], "so loud" in errors[1], len(errors)] == [True, True, 2]


def test_failures_are_logged_at_warning_level_and_above(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "zhero")

    @zhero.task(retries=1, backoff=0.001)
    async def fail() -> None:
        raise ValueError("no luck")

    async def main() -> None:
        async with zhero.Node([fail, same], drain_timeout=5):
            await (await same.enqueue()).result(TIMEOUT_S)
            with pytest.raises(zhero.JobFailed):
                await (await fail.enqueue()).result(TIMEOUT_S)

    asyncio.run(main())
    retried, failed = caplog.records
    assert (retried.levelno, failed.levelno) == (logging.WARNING, logging.ERROR)
    assert "job will retry task=fail" in retried.getMessage()
    assert "ValueError: no luck" in failed.getMessage()


# --- success ----------------------------------------------------------------------------------------------------------


def test_job_succeeds_on_any_return_value_and_fails_on_any_exception() -> None:
    values = [None, True, False, 0, "", [], (None, True), {"error": "no"}, b"x"]
    errors = [ValueError("x"), KeyError("k"), Exception(), AssertionError(), StopAsyncIteration()]

    @zhero.task
    async def give(number: int) -> Any:
        return values[number]

    @zhero.task
    def give_in_a_thread(number: int) -> Any:
        return values[number]

    @zhero.task
    async def fail(number: int) -> None:
        raise errors[number]

    async def main() -> None:
        async with zhero.Node([give, give_in_a_thread, fail], drain_timeout=5) as node:
            for item in (give, give_in_a_thread):
                results = [await (await item.enqueue(number)).result(TIMEOUT_S) for number in range(len(values))]
                assert results == values
                assert [type(result) for result in results] == [type(value) for value in values]
            for number, error in enumerate(errors):
                with pytest.raises(zhero.JobFailed) as failed:
                    await (await fail.enqueue(number)).result(TIMEOUT_S)
                assert failed.value.kind == type(error).__name__
            stats = (await node.stats()).totals
            assert (stats["succeeded"], stats["dead"]) == (2 * len(values), len(errors))

    asyncio.run(main())


# --- api.log ----------------------------------------------------------------------------------------------------------


def test_task_can_log_with_severity_or_colour(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "zhero")
    severities = {"debug": 10, "info": 20, "notice": 20, "warning": 30, "error": 40}
    colours = ["black", "red", "green", "yellow", "blue", "magenta", "cyan", "white", "grey", "gray", "bold"]

    @zhero.task(announce=False)
    async def say(api: zhero.Node, params: dict[str, Any]) -> None:
        api.log("plain")
        for how in params["how"]:
            api.log(f"in {how} %s", how)

    async def main() -> None:
        async with zhero.Node([say], drain_timeout=5) as node:
            await (await node.enqueue(say, {"how": [*severities, *colours]})).result(TIMEOUT_S)
            with pytest.raises(zhero.JobFailed, match="unknown severity or colour 'purple'"):
                await (await node.enqueue(say, {"how": ["purple"]})).result(TIMEOUT_S)

    asyncio.run(main())
    records = {item.getMessage(): item for item in caplog.records if item.name == "zhero"}
    assert records["plain"].levelno == logging.INFO
    for how in (*severities, *colours):
        record = records[f"in {how} %s"]
        assert record.levelno == severities.get(how, logging.INFO)
        assert vars(record)["colour"] == how


# --- inspection -------------------------------------------------------------------------------------------------------


def test_queue_lengths_match_the_job_list() -> None:
    proceed = asyncio.Event()

    @zhero.task
    async def hold() -> None:
        await proceed.wait()

    async def main() -> None:
        async with zhero.Node([hold, same], workers=2, drain_timeout=5) as node:
            jobs = await node.enqueue_many(hold, [{}] * 5)
            jobs += [await same.options(run_in=3600).enqueue(n=number) for number in range(3)]
            await until(lambda: processing(node, 2))
            by_queue = await lengths(node)
            assert by_queue == {"global": 3, "local": 0, "delayed": 3, "processing": 2}
            listed = await node.all_jobs()
            assert sorted(listed) == sorted(job.id for job in jobs)
            assert sorted(item.state for item in listed.values()) == ["delayed"] * 3 + ["ready"] * 3 + ["running"] * 2
            assert len(await node.all_jobs(name="same")) == 3
            with pytest.raises(ValueError, match="no queue 'nothing'"):
                await node.queue_length("nothing")
            proceed.set()
            for job in jobs[:5]:
                await job.result(TIMEOUT_S)
            assert await lengths(node) == {"global": 0, "local": 0, "delayed": 3, "processing": 0}

    asyncio.run(main())


async def processing(node: zhero.Node, count: int) -> bool:
    return await job_count(node, "processing") == count


# --- nodes without workers --------------------------------------------------------------------------------------------


def test_node_without_workers_accepts_jobs_but_runs_none() -> None:
    async def main() -> None:
        async with zhero.Node([same], workers=0, drain_timeout=0) as node:
            jobs = [await same.enqueue(n=number) for number in range(3)]
            with pytest.raises(TimeoutError):
                await jobs[0].result(0.1)
            assert await lengths(node) == {"global": 3, "local": 0, "delayed": 0, "processing": 0}
            assert await same.run(a=1) == {"a": 1}
            assert [await job.cancel() for job in jobs] == [True] * 3

    asyncio.run(main())


def test_identical_jobs_are_not_deduplicated_by_default() -> None:
    runs = 0

    @zhero.task
    async def count() -> None:
        nonlocal runs
        runs += 1

    async def main() -> None:
        async with zhero.Node([count], drain_timeout=5) as node:
            draft = node.task({"name": "count"})
            jobs = [await count.enqueue() for _ in range(5)] + [await draft.enqueue(), await draft.enqueue()]
            jobs += await node.enqueue_many("count", [{}] * 5)
            for job in jobs:
                await job.result(TIMEOUT_S)
            assert len({job.id for job in jobs}) == 12

    asyncio.run(main())
    assert runs == 12


# --- a blocked loop ---------------------------------------------------------------------------------------------------


def test_job_that_blocks_the_loop_is_named_in_log(caplog: pytest.LogCaptureFixture) -> None:
    def warnings() -> list[str]:
        return [item.getMessage() for item in caplog.records if item.levelno == logging.WARNING]

    @zhero.task
    async def spin() -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while not warnings() and time.monotonic() < until_s:
            sum(range(1000))

    async def main() -> str:
        async with zhero.Node([spin], drain_timeout=5):
            job = await spin.enqueue()
            await job.result(TIMEOUT_S)
            await until(lambda: len(warnings()) >= 2)
            return job.id

    job = asyncio.run(main())
    first, second = warnings()[:2]
    assert "blocked" in first
    assert "spin" in first
    assert job in first
    assert "event loop resumed" in second


# --- periodic tasks ---------------------------------------------------------------------------------------------------


def test_periodic_tasks_that_share_one_worker_never_run_too_early() -> None:
    ended: dict[str, list[float]] = {f"tick{number}": [] for number in range(5)}
    too_soon: list[str] = []

    def periodic(name: str) -> zhero.Task:
        @zhero.task(name=name, frequency="10ms")
        async def tick() -> None:
            if ended[name] and (time.monotonic() - ended[name][-1]) < 0.01:
                too_soon.append(name)
            await asyncio.sleep(0)
            ended[name].append(time.monotonic())

        return tick

    async def main() -> None:
        async with zhero.Node([periodic(name) for name in ended], workers=1, drain_timeout=5):
            await until(lambda: min(len(item) for item in ended.values()) >= 20)

    asyncio.run(main())
    assert too_soon == []


# --- durability -------------------------------------------------------------------------------------------------------


def test_startup_log_shows_the_journal_location(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    caplog.set_level(logging.INFO, "zhero")

    async def main() -> None:
        for data_dir in (None, tmp_path / "data"):
            async with zhero.Node(data_dir=data_dir):
                pass

    asyncio.run(main())
    startup_lines = [item.getMessage() for item in caplog.records if item.getMessage().startswith("· node ")]
    assert [line.rpartition(" journal=")[2] for line in startup_lines] == ["none", str(tmp_path / "data" / "0")]


# --- startup errors ---------------------------------------------------------------------------------------------------


def test_failed_startup_raises_a_specific_error_that_suggests_a_fix(tmp_path: Path) -> None:
    (tmp_path / "taken").touch()

    async def main() -> None:
        async with zhero.Node() as node:
            endpoint = (await node.status()).members[0].endpoint
            invalid: list[tuple[dict[str, Any], type[zhero.ZheroError], str]] = [
                ({"bind": endpoint, "cluster": "another"}, zhero.BindFailed, "choose another port"),
                ({"runtime_dir": tmp_path / "taken"}, zhero.RuntimeDirInvalid, "set ZHERO_RUNTIME_DIR"),
            ]
            for settings, kind, advice in invalid:
                with pytest.raises(kind, match=advice):
                    await zhero.Node([same], **settings).__aenter__()
                with pytest.raises(kind, match=advice):
                    await asyncio.to_thread(zhero.Node([same], **settings).start)
            with pytest.raises(zhero.TaskNotFound):  # the running node is still the only one
                await node.enqueue(same)

    asyncio.run(main())
