"""Lost shards in the metrics and in `zhero status`."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any, cast

import pytest

from tests.support.commands import STATUS, run_command
from tests.support.engine_cluster import Peer
from tests.support.fake_hub import FakeHub
from tests.support.losses import LOSS, NO_BACKUPS, idle_cluster, lose
from zhero._dashboard.metrics import render_metrics
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.requests import Answer, Call, GetStatus
from zhero._runtime.history import queries
from zhero._runtime.history.records import Series
from zhero._runtime.history.views import Timeline


class PeerHub(FakeHub):
    def __init__(self, peer: Peer) -> None:
        super().__init__()
        self._peer = peer

    async def ask(self, call: Call) -> Answer:
        return self._peer.ask_and_wait(call)

    async def timeline(self, since: object) -> Timeline:
        return await queries.timeline(self.ask, Series(step_s=60, first_s=0, last_s=0))


def test_metrics_count_a_loss_once_in_the_cluster() -> None:
    cluster = idle_cluster("abc", NO_BACKUPS)
    lose(cluster, "c")
    lines = asyncio.run(render_metrics(cast(Any, PeerHub(cluster.peers["b"])))).splitlines()
    assert sorted(line[-1] for line in lines if line.startswith("zhero_lost_shards_total{")) == ["0", "1"]
    assert {'zhero_missing_shards{state="lost"} 1', 'zhero_missing_shards{state="awaits_journal"} 0'} <= {*lines}


def test_status_command_prints_a_line_for_each_loss(capsys: pytest.CaptureFixture[str]) -> None:
    status = replace(STATUS, losses=[LOSS, replace(LOSS, name="web-2", jobs=None, awaits_journal=True)])
    run_command(lambda call: status, "status")
    lost, waiting = [line for line in capsys.readouterr().err.splitlines() if " died at " in line]
    assert "web-1 died at 1970-01-01 00:00:01 UTC with 3 jobs" in lost
    assert "the jobs are lost" in lost
    assert "with an unknown number of jobs" in waiting
    assert "returns with its durable disk" in waiting
    run_command(lambda call: status, "status", "--json")
    assert '"awaits_journal": true' in capsys.readouterr().out


def test_status_command_mentions_held_jobs(capsys: pytest.CaptureFixture[str]) -> None:
    run_command(lambda call: replace(STATUS, held=2), "status")
    assert "2 jobs may already have run" in capsys.readouterr().err


def test_status_names_the_members_whose_disk_is_full(capsys: pytest.CaptureFixture[str]) -> None:
    cluster = idle_cluster("ab", disks=True)
    full = cluster.peers["b"]
    full.do(partial(full.engine.disk.handle_persist_failed, DiskFault.FULL, "journal.sqlite"))
    status = cluster.peers["a"].ask_and_wait(GetStatus())
    run_command(lambda call: status, "status")
    assert "the journal disk of b is full" in capsys.readouterr().err


@pytest.mark.parametrize("is_given_up", [False, True])
def test_status_advises_a_retry_until_the_shard_is_given_up(
    capsys: pytest.CaptureFixture[str], is_given_up: bool
) -> None:
    loss = replace(LOSS, shard_id=LOSS.shard_id._replace(name="delayed"), awaits_journal=True, is_given_up=is_given_up)
    run_command(lambda call: replace(STATUS, losses=[loss]), "status")
    assert ("zhero retry ID" in capsys.readouterr().err) is not is_given_up


@pytest.mark.parametrize("wait", [(), ("--wait", "0.01s")])
def test_check_ignores_only_the_given_kind(capsys: pytest.CaptureFixture[str], wait: tuple[str, ...]) -> None:
    status = replace(STATUS, missing=[], losses=[replace(LOSS, awaits_journal=True)])
    check, ignore = ("status", "--check", *wait), ("--ignore", "awaited_journal")
    assert run_command(lambda call: status, *check, *ignore)[0]
    assert "web-1 died at" in capsys.readouterr().err
    assert not run_command(lambda call: status, *check)[0]
    assert not run_command(lambda call: replace(status, held=1), *check, *ignore)[0]
