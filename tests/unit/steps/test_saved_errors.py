"""Tests of the copies of a step's errors."""

import json
import subprocess
import sys

import pytest

import zhero
from zhero.steps.saved_errors import dump_error, load_error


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


def test_error_whose_class_cannot_be_rebuilt_becomes_step_failed():
    class Local(Exception): ...

    for error, text in ((Local("no"), "Local: no"), (NeedsResponse(), "NeedsResponse: object")):
        assert (type(copy := copy_of(error)), str(copy).endswith(text)) == (zhero.StepFailed, True)


def test_module_that_only_the_step_imports_is_imported_for_a_replay(monkeypatch):
    import graphlib

    data = dump_error(graphlib.CycleError("loop"))
    monkeypatch.delitem(sys.modules, "graphlib")
    assert isinstance(load_error("sort", data), ValueError)


def test_large_error_is_shortened():
    assert len(dump_error(ValueError("x" * 10**6))) < 10_000
