"""Tests that the history finds a finished job by the texts that found it while it waited."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from datetime import UTC, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.conversations import Node
from zhero._cli.job_text import format_value
from zhero._dashboard.truncation import truncate
from zhero._model.codec.search import ParamsSearch
from zhero._model.codec.texts import text_of
from zhero._model.codec.values import encode
from zhero._model.rules.search import TextSearch, fold
from zhero._model.schema.limits import MIB
from zhero._model.schema.requests import ListJobs
from zhero._model.schema.values import Disposition, Failure, Outcome, RunReport, Status, TaskSpec
from zhero._runtime.history.records import Batch, Row, Search
from zhero._runtime.history.rows import row_of
from zhero._runtime.history.store import Store

ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3)), ZoneInfo("Europe/Berlin")])
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False, allow_infinity=False),
    st.text("aAßé47 '\"\\\n-,(", max_size=8).map(str.strip),
    st.sampled_from([b"\xff%PDF", b"47"]),
    st.uuids(),
    st.decimals(places=2, min_value=-99, max_value=99),
    st.dates(),
    st.datetimes(timezones=ZONES).filter(lambda at: 1 < at.year < 9999),
    st.timedeltas(),
)
VALUES = st.one_of(
    SCALARS,
    st.lists(SCALARS, max_size=3),
    st.tuples(SCALARS),
    st.frozensets(st.integers(), max_size=2),
    st.dictionaries(st.sampled_from("xy"), SCALARS),
)
PARAMS = st.dictionaries(st.sampled_from(["order", "to"]), VALUES, min_size=1)


class Job:
    """One job, as its shard describes it and as the history stores it."""

    def __init__(self, params: dict[str, Any]) -> None:
        node = Node(TaskSpec("mail", sensitive=("card",)), capacity=1)
        (job,) = node.enqueue("mail", 1, params=encode(params, "params"))
        self.run, (self.info,) = node.runs[job], node.ask(ListJobs()).jobs

    def row(self, attempt: int = 1, failure: Failure | None = None, sensitive: tuple[str, ...] = ("card",)) -> Row:
        outcome = Outcome(Status.FAILED if failure else Status.SUCCEEDED, failure=failure)
        report = RunReport(job=self.run.job, attempt=attempt, disposition=Disposition.DONE, outcome=outcome)
        run = replace(self.run, attempt=attempt)
        return row_of((run, report, sensitive, 1.8e9 + attempt, 1, (), (), False), "web-1")

    def matches(self, text: str) -> bool:
        params, data = ParamsSearch(text), self.info.params
        assert params.may_match(data) or not params.matches(data, ())
        is_found = TextSearch(text, params, includes_names=True).matches(self.info, is_error_redacted=True)
        assert history_finds(text, self.row()) == is_found, text
        return is_found


def history_finds(text: str, *rows: Row) -> bool:
    with closing(Store(None, 60, MIB)) as store:
        store.add(Batch([*rows]))
        return bool(store.search(Search(1, text=fold(text), typed_text=text)).batch)


def printed(params: dict[str, Any]) -> list[str]:
    """Return the arguments as the command line and the dashboard print them."""
    shown = {
        name: value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        for name, value in truncate(params, 200).items()
    }
    return [
        " ".join(f"{name}={format_value(value)}" for name, value in params.items()),
        "  ".join(f"{name}={value}" for name, value in shown.items()),
    ]


@pytest.mark.slow
@given(PARAMS, st.integers(0, 200))
def test_job_matches_the_same_texts_before_and_after_it_finishes(params: dict[str, Any], offset: int) -> None:
    job = Job(params)
    for line in (*printed(params), *filter(None, map(text_of, params.values()))):
        start = offset % len(line)
        for text in (line, line[start:].upper(), line[start : start + 2], line[: start + 1]):
            job.matches(text)


@pytest.mark.slow
@given(PARAMS)
@example({"order": ",", "to": None})
@example({"order": "'", "to": "'"})
def test_job_is_found_by_what_lists_print(params: dict[str, Any]) -> None:
    for line in printed(params):
        assert Job(params).matches(line), line


@pytest.mark.parametrize(
    "text", ["gold", "card=gold", "card=(hidden)", "hidden", "order=7 card='gold'", "to={'card': 1}"]
)
def test_sensitive_argument_is_not_searched(text: str) -> None:
    job = Job({"order": 7, "card": "gold", "to": {"card": 1}})
    assert not job.matches(text)
    assert job.matches("order=7 card='(hidden)'")


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "text",
    [" ", "None", "''", "7 #", "order=7 to=1", "order=abs(-7)", "a='\\d'", "a=1if", "[" * 999, "a=1 " * 250, "' OR 1"],
    ids=lambda text: text[:20],
)
def test_unrelated_or_malformed_text_finds_nothing(text: str) -> None:
    assert not Job({"order": 7, "to": None, "note": ""}).matches(text)


@pytest.mark.parametrize("has_words", [True, False], ids=["current", "0.3.0"])
def test_success_is_found_by_its_last_error(has_words: bool) -> None:
    job, failure = Job({"card": "gold"}), Failure("OSError", "Reset", "Traceback")
    attempt = job.row(1, failure) if has_words else replace(job.row(1, failure), words="")
    assert history_finds("oserror: reset", attempt, job.row(2))
    assert not history_finds("traceback", attempt, job.row(2))
    assert not history_finds("reset", attempt)


def test_error_from_before_an_argument_became_sensitive_is_not_searched() -> None:
    job = Job({"card": "gold"})
    assert not history_finds("gold", job.row(1, Failure("KeyError", "gold"), sensitive=()), job.row(2))


def test_job_is_found_by_the_error_of_any_attempt() -> None:
    job = Job({})
    attempts = [job.row(number, Failure(kind, "no")) for number, kind in enumerate(("OSError", "KeyError"), 1)]
    assert history_finds("oserror", *attempts, job.row(3))
    assert history_finds("oserror", *attempts, replace(job.row(3, Failure("ValueError", "no")), status="failed"))


@pytest.mark.parametrize(("redacted", "is_found"), [(("card",), True), ((), False)])
def test_error_in_another_store_counts_if_it_was_redacted(redacted: tuple[str, ...], is_found: bool) -> None:
    ending = Job({"card": "gold"}).row(2)
    with closing(Store(None, 60, MIB)) as store:
        store.add(Batch([ending]))
        assert bool(store.search(Search(1, text="reset", retried=[(ending.job, redacted)])).batch) == is_found
