"""Tests of the copies of a step's errors."""

import asyncio
import enum
import io
import json
import subprocess
import sys
import urllib.error
from pathlib import Path

import pydantic
import pytest

import zhero
from tests.support.steps import DAY, run_job
from zhero._api.steps.saved_errors import dump_error, load_error
from zhero._model.codec.values import decode, encode
from zhero.testing import TestNode

approval = zhero.Message("approval", bool)


class NeedsResponse(Exception):
    def __init__(self):
        self.response = object()

    def __str__(self):
        return type(self.response).__name__


def copy_of(error):
    return load_error("pay", dump_error(error))


@pytest.mark.parametrize(
    "error",
    [
        KeyError("order"),
        FileNotFoundError(2, "No such file", "a.txt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        json.JSONDecodeError("bad", "{", 1),
        subprocess.CalledProcessError(3, ["ls"]),
        ExceptionGroup("both", [ValueError(1), TimeoutError()]),
        ValueError(object),
        zhero.JobNotFound("gone"),
    ],
)
def test_copy_has_the_class_the_text_and_the_plain_attributes(error):
    copy = copy_of(error)
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_saved_error_of_the_previous_release_keeps_its_class():
    name, classes, *rest = decode(dump_error(zhero.JobNotFound("gone")))
    assert classes[0] == ["zhero", "JobNotFound"]
    stored = [["zhero.errors" if module == "zhero" else module, kind] for module, kind in classes]
    assert type(load_error("pay", encode([name, stored, *rest], "error"))) is zhero.JobNotFound


def test_error_whose_class_cannot_be_rebuilt_becomes_step_failed():
    class Local(KeyError): ...

    for error, base, text in ((Local(1), KeyError, "Local: 1"), (NeedsResponse(), NeedsResponse, "Response: object")):
        copy = copy_of(error)
        assert (isinstance(copy, zhero.StepFailed), isinstance(copy, base), str(copy).endswith(text)) == (True,) * 3


def test_http_error_keeps_its_class_and_its_code():
    with urllib.error.HTTPError("http://shop", 429, "Too Many Requests", {}, io.BytesIO()) as error:
        copy = copy_of(error)
    assert (isinstance(copy, urllib.error.HTTPError), copy.code, hasattr(copy, "other")) == (True, 429, False)


def test_validation_error_of_pydantic_keeps_its_details():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(dict[str, int]).validate_python({"cents": "{many}"})
    assert copy_of(raised.value).errors() == raised.value.errors(include_url=False)


def test_validation_error_of_django_keeps_its_messages():
    from django.core.exceptions import ValidationError
    from django.utils.functional import lazystr

    error = ValidationError({"cents": ValidationError(lazystr("%(value)s is odd"), "odd", {"value": Path("x")})})
    assert (type(copy := copy_of(error)), copy.message_dict) == (ValidationError, {"cents": ["x is odd"]})


def test_error_that_refers_to_itself_can_be_saved():
    error = ValueError("loop")
    error.original = error
    assert str(copy_of(error).original) == "loop"


def test_module_that_only_the_step_imports_is_imported_for_a_replay(monkeypatch):
    import graphlib

    data = dump_error(graphlib.CycleError("loop"))
    monkeypatch.delitem(sys.modules, "graphlib")
    assert isinstance(load_error("sort", data), ValueError)


def test_large_error_is_shortened():
    assert len(dump_error(ValueError("x" * 10**6))) < 20_000


class Reason(enum.Enum):
    FUNDS = "funds"


def test_copy_keeps_enums_and_paths():
    local = enum.Enum("Local", {"A": "a"})
    error = OSError("declined")
    vars(error).update(reason=Reason.FUNDS, reasons=[Reason.FUNDS], file=Path("/a/b"), local=local.A)
    assert vars(copy_of(error)) == {**vars(error), "local": "a"}


@pytest.mark.anyio
async def test_cancellation_of_something_that_a_step_awaits_is_saved_as_its_error():
    @zhero.step(retries=3)
    async def upload():
        calls.append("upload")
        ticker = asyncio.create_task(asyncio.sleep(60))
        ticker.cancel()
        await ticker

    async def job():
        (error,) = await asyncio.gather(upload(), return_exceptions=True)
        errors.append(type(error))
        await zhero.sleep(DAY)

    calls, errors = [], []
    await run_job(job)
    assert (calls, errors) == (["upload"], [asyncio.CancelledError] * 2)


async def run_plain(function):
    job = zhero.task(name="job")(function)
    async with TestNode([job]) as node:
        handle = await job.enqueue()
        await node.advance()
        await approval.send(handle.id, True)
        await node.advance(2 * DAY)
        await handle.result(timeout=10)


@pytest.mark.anyio
async def test_plain_step_can_raise_stop_iteration():
    def job():
        with pytest.raises(StopIteration):
            zhero.step(name="first")(lambda: next(iter([])))()
        zhero.sleep_sync(DAY)

    await run_plain(job)


@pytest.mark.anyio
async def test_error_that_has_interrupted_a_wait_interrupts_it_in_every_run(monkeypatch):
    async def interrupt(*_):  # as the handler of an alarm signal does
        monkeypatch.undo()
        raise TimeoutError

    def job():
        try:
            seen.append(approval.receive_sync())
        except TimeoutError:
            seen.append("late")
        zhero.sleep_sync(DAY)

    seen = []
    monkeypatch.setattr("zhero._api.steps.waits.Waits._suspend_or_explain", interrupt)
    await run_plain(job)
    assert set(seen) == {"late"}
    assert len(seen) > 1
