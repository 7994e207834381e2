"""Tests of the rule for clusters that run two releases."""

from types import SimpleNamespace

import pytest

from tests.support.engine_cluster import form_cluster
from zhero import __version__
from zhero._model.rules.releases import is_supported
from zhero._model.schema.requests import Leave

FEATURE = SimpleNamespace(value="a new entry")


@pytest.mark.parametrize("version", ["", "0", "0.4.9", "0.x", "².²", "-1.7"])
def test_old_or_unreadable_version_is_not_supported(version):
    assert not is_supported(version)


def test_feature_waits_until_the_last_old_member_has_left():
    cluster = form_cluster("a", "b")
    members = cluster.peers["a"].engine._parts.members
    assert is_supported(__version__)
    assert members.lacking(FEATURE) == ""
    old = cluster.start("old", "a", version="0.5.0.dev0")
    cluster.until(lambda: len(cluster.peers["a"].member_names) == 3)
    assert members.lacking(FEATURE) == "a new entry needs zhero 0.6.0 on every member: upgrade old first"
    old.ask_and_wait(Leave(0))
    cluster.until(lambda: members.lacking(FEATURE) == "")
