"""Running a command of the command line against a client with prepared replies."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.fake_hub import FunctionChannel
from zhero._api.client.client import Client
from zhero._cli import commands
from zhero._cli.parser import build_parser
from zhero._model.codec import values as codec
from zhero._model.schema.history import AskHistory, HistoryReplies
from zhero._model.schema.ids import NO_JOB, IdSource, JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.requests import (
    Answer,
    Call,
    ClusterStatus,
    JobList,
    ListJobs,
    MemberStatus,
    ScheduleInfo,
)
from zhero._model.schema.values import JobInfo, JobState, Outcome

INCARNATION = Incarnation(NodeId(bytes(16)), 1, 0)
MEMBER = MemberInfo(INCARNATION, "web-1", "tcp://127.0.0.1:7040", 42, "0.1.0")
JOB_ID = "0123456789abcdef0123456789abcdef"

Capture = pytest.CaptureFixture[str]


class FakeClient(Client):
    """A client that answers each call with a function instead of a node."""

    def __init__(self, node: Callable[[Any], Answer]) -> None:
        super().__init__("fake")
        self.calls: list[Call] = []
        self._answer_to = node
        self._own_channel = FunctionChannel(self._answer)
        self._own_channel.ids = iter(IdSource(1).take, None)

    def _answer(self, call: Call) -> Answer:
        if isinstance(call, AskHistory):  # The fake cluster keeps no history.
            return HistoryReplies([])
        if isinstance(call, ListJobs) and call.queue == "delayed" and call.limit == 1:  # All its jobs are scheduled.
            return JobList([], 0)
        self.calls.append(call)
        return self._answer_to(call)


def parse(*argv: str) -> argparse.Namespace:
    return build_parser("0").parse_command(argv)


def run_command(node: Callable[[Any], Answer], *argv: str) -> tuple[bool, FakeClient]:
    args = parse(*argv)

    async def work() -> tuple[bool, FakeClient]:
        client = FakeClient(node)
        return await commands.COMMANDS[args.command](client, args), client

    return asyncio.run(work())


STATUS = ClusterStatus(
    members=[MemberStatus(MEMBER, True, 8, 2, ["add", "tick"])],
    queues={"global": 3, "local": 0, "delayed": 1, "processing": 2},
    dead=4,
    schedules=[
        ScheduleInfo("tick", 1000, 7, None, False),
        ScheduleInfo("tock", 90_000, 1, 1500, False),
        ScheduleInfo("rest", 90_000, 1, None, True),
    ],
    missing=["gone"],
    uptime_ms=65_000,
)


def job_info(params: dict[str, Any], state: JobState = JobState.READY, outcome: Outcome | None = None) -> JobInfo:
    data = codec.encode(params, "params")
    return JobInfo(JobId(5), "add", "any", state, 0, data, 0, 0, 1, 0, 0, INCARNATION, None, NO_JOB, 0, outcome)
