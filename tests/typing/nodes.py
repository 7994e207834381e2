"""Type assertions for the arguments of a node, and of the integrations that pass them on. Checked, never run."""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from fastapi import FastAPI
from flask import Flask

import zhero
import zhero.fastapi
from zhero.flask import Zhero


def right_options(drain: zhero.Duration) -> None:
    zhero.task(timeout="30s", expires=timedelta(hours=1), result_ttl=5, backoff=zhero.Backoff("500ms", max_ms="1m"))
    zhero.Node([], workers=4, drain_timeout=drain, data_dir=Path("jobs"), queues={"video": 1})
    FastAPI(lifespan=zhero.fastapi.lifespan([], workers=None, drain_timeout="30s", middleware=[zhero.Middleware()]))
    Zhero(Flask(__name__), [], workers=4, history=False, join=["tcp://10.0.0.7:7040"])


def misspelled_options() -> None:
    zhero.task(retrys=4)  # type: ignore[call-overload]
    zhero.task(scope="all", retrys=4)  # type: ignore[call-overload]
    zhero.Node(wokers=4)  # type: ignore[call-arg]
    zhero.fastapi.lifespan(wokers=4)  # type: ignore[call-arg]
    Zhero(wokers=4)  # type: ignore[call-arg]


def wrongly_typed_options() -> None:
    zhero.task(timeout=[30])  # type: ignore[call-overload]
    zhero.task(scope="all", retries="4")  # type: ignore[call-overload]
    zhero.Node(workers="4")  # type: ignore[arg-type]
    zhero.fastapi.lifespan(workers="4")  # type: ignore[arg-type]
    Zhero(workers="4")  # type: ignore[arg-type]


def values_of_settings() -> None:
    zhero.Node(durability="power", profile="wan", partition="majority")
    zhero.Node(durability="disk")  # type: ignore[arg-type]
    zhero.Node(profile="slow")  # type: ignore[arg-type]
    zhero.Node(partition="minority")  # type: ignore[arg-type]
    zhero.fastapi.lifespan(durability="disk")  # type: ignore[arg-type]
    Zhero(partition="minority")  # type: ignore[arg-type]
