"""Tests of the warning about a member whose zhero version is too old."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import form_cluster
from zhero.core.membership import membership
from zhero.core.schema.events import PeerOutdated
from zhero.core.schema.gossip import OLDEST_PROTOCOL


@pytest.mark.parametrize(("protocol", "expected"), [(0, ["b"]), (OLDEST_PROTOCOL, [])])
def test_member_older_than_the_previous_release_is_reported_once(
    monkeypatch: pytest.MonkeyPatch, protocol: int, expected: list[str]
) -> None:
    monkeypatch.setattr(membership, "PROTOCOL", protocol)  # The feature level that the heartbeats advertise.
    cluster = form_cluster("a", "b")
    assert [event.member.name for event in cluster.peers["a"].events_of(PeerOutdated)] == expected
