"""Tests that the `zhero` logger works with any logging configuration, and of `JobFilter`."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from collections.abc import Iterator

import pytest

import zhero
from zhero._system.diagnostics.logger import LOG

Logs = pytest.LogCaptureFixture


@pytest.fixture(autouse=True)
def zhero_logger() -> Iterator[logging.Logger]:
    zhero_logger = logging.getLogger("zhero")
    yield zhero_logger
    zhero_logger.disabled = False
    zhero_logger.setLevel(logging.NOTSET)
    zhero_logger.filters.clear()


def test_errors_are_logged_even_if_the_logger_is_disabled(zhero_logger: logging.Logger, caplog: Logs) -> None:
    zhero_logger.disabled = True
    LOG.error("! failed")
    assert caplog.messages == ["! failed"]
    assert caplog.records[0].name == "zhero"


def test_logger_respects_the_level_and_filters_set_through_the_logging_module(
    zhero_logger: logging.Logger, caplog: Logs
) -> None:
    for level in (logging.DEBUG, logging.WARNING, logging.CRITICAL):  # each new level must take effect immediately
        zhero_logger.setLevel(level)
        assert [LOG.isEnabledFor(item) for item in (10, 20, 30, 40, 50)] == [
            item >= level for item in (10, 20, 30, 40, 50)
        ]
    zhero_logger.setLevel(logging.INFO)
    zhero_logger.addFilter(lambda record: "secret" not in record.getMessage())
    LOG.info("a secret")
    LOG.info("no news")
    assert caplog.messages == ["no news"]


PROGRAM = """
import logging, logging.config, sys
from zhero._system.diagnostics.logger import LOG
{setup}
LOG.log_task_message(logging.INFO, "swept", "green")
LOG.log_task_message(logging.DEBUG, "a detail")
LOG.info("joined")
LOG.warning("died")
"""
UVICORN = """
logging.config.dictConfig({"version": 1, "disable_existing_loggers": False,
    "handlers": {"all": {"class": "logging.StreamHandler"}},
    "loggers": {"uvicorn": {"handlers": ["all"], "level": "INFO"}}})
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("setup", "seen"),
    [
        ("", ["swept", "died"]),
        (UVICORN, ["swept", "died"]),
        ("logging.basicConfig(level='INFO', format='%(message)s')", ["swept", "joined", "died"]),
        ("logging.basicConfig(format='%(message)s')", ["died"]),
        ("logging.getLogger('zhero').setLevel('WARNING')", ["died"]),
    ],
    ids=["unconfigured", "server logger only", "root at info", "root at warning", "zhero at warning"],
)
def test_task_messages_are_visible_when_logging_is_unconfigured(setup: str, seen: list[str]) -> None:
    program = PROGRAM.replace("{setup}", setup)
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert process.stderr.splitlines() == seen


def test_logging_filter_adds_the_job_id_and_task_name_to_records(caplog: Logs) -> None:
    caplog.handler.addFilter(zhero.JobFilter())
    log = logging.getLogger("shop")

    @zhero.task
    async def pack() -> None:
        log.warning("packed")

    @zhero.task
    def send() -> None:
        log.warning("sent")

    async def work() -> None:
        async with zhero.Node(tasks=[pack, send]):
            for task in (pack, send):
                await (await task.options(id="order-17").enqueue()).result(20)
        log.warning("closed")

    asyncio.run(work())
    records = [
        (item.getMessage(), vars(item)["job_id"], vars(item)["task"]) for item in caplog.records if item.name == "shop"
    ]
    assert records == [("packed", "order-17", "pack"), ("sent", "order-17", "send"), ("closed", "-", "-")]
