"""`zhero enqueue` converts strings by the task's annotations."""

import json
import subprocess
import sys
from datetime import date
from decimal import Decimal
from typing import Literal

import pytest

import zhero
from tests.support.seeds import variants

pytestmark = pytest.mark.slow


@zhero.task
def echo(
    price: Decimal | None = None,
    count: int | None = None,
    day: date | None = None,
    label: date | int | str | None = None,
    mode: Literal["auto"] | int | None = None,
    unannotated=None,
):
    return [repr(value) for value in (price, count, day, label, mode, unannotated) if value is not None]


def enqueue(*arguments):
    node = zhero.Node(tasks=[echo], cluster="params")
    node.start()
    try:
        command = [sys.executable, "-m", "zhero", "enqueue", "echo", "--wait", "--cluster", "params", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)
    finally:
        node.stop()


def test_strings_in_the_json_option_are_converted_to_the_annotated_types():
    params = {"price": "1.5", "count": "3", "day": "2026-01-02", "mode": "auto"}
    expected = [repr(value) for value in (Decimal("1.5"), 3, date(2026, 1, 2), "auto")]
    assert json.loads(enqueue("--json", json.dumps(params)).stdout) == expected
    assert json.loads(enqueue(*[f"-p{name}={text}" for name, text in params.items()]).stdout) == expected


@pytest.mark.release
@pytest.mark.parametrize("text", variants(["123", "null", "2026-01-02"], in_ci=["123"]))
def test_json_string_is_not_converted_if_the_parameter_accepts_strings(text):
    result = enqueue("--json", json.dumps({"label": text, "unannotated": text}))
    assert json.loads(result.stdout) == [repr(text)] * 2


@pytest.mark.release
def test_string_that_cannot_be_converted_to_the_parameter_type_is_rejected():
    result = enqueue("--json", '{"price": "cheap"}')
    assert result.returncode == 2
    assert "argument 'price': 'cheap' cannot be parsed as Decimal" in result.stderr
