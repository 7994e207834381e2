"""A shard's role changes only as the transition table allows, and only a served shard accepts log entries."""

from __future__ import annotations

import pytest

from zhero._core.membership.shutdown import Shutdown, Stage
from zhero._core.replication.log import ShardLog
from zhero._core.replication.roles import TRANSITIONS, BackupRole, Role
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Put
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Header
from zhero._system.errors import Bug


def log_with(role: Role) -> ShardLog:
    return ShardLog(Shard("own", Incarnation(bytes(16), 1, 0), 1, Limits()), 1, role)


def test_every_role_has_a_row_in_the_table() -> None:
    assert TRANSITIONS.keys() == {*Role, *BackupRole}


def test_shard_cannot_be_served_after_a_failed_handoff_without_verification() -> None:
    log = log_with(Role.HANDING_OFF)
    with pytest.raises(Bug, match="from 'handing off' to 'serving'"):
        log.become(Role.SERVING)
    assert log.role is Role.HANDING_OFF


@pytest.mark.parametrize("role", [Role.RECOVERED, Role.VERIFYING, Role.HANDING_OFF, Role.RETIRED])
def test_shard_that_is_not_served_rejects_entries(role: Role) -> None:
    log = log_with(role)
    with pytest.raises(Bug, match=f"cannot append Put .* in the role '{role.value}'"):
        log.append(Put(Header("t"), [(1, b"\x80")], 0))
    assert log.last_index == 0


def test_node_cannot_leave_without_interrupting_its_jobs() -> None:
    with pytest.raises(Bug, match="from 'running' to 'left'"):
        Shutdown().enter(Stage.LEFT)
