"""Tests of the overrides of limits in exports and imports."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.engine_cluster import form_cluster, owner_of
from tests.support.exports import earlier_cluster, export, load, other_than_owner
from tests.support.overrides import CHARGE, SYNC, running_values, set_for_customers, stored
from zhero._api.exports import restore
from zhero._api.exports.contents import Contents, no_progress
from zhero._api.exports.file_format import export_lines, parse_export
from zhero._api.exports.from_journals import merge_journals
from zhero._model.schema.overrides import LimitOverride, SetLimit
from zhero._runtime.storage.journal.offline import StoredJournal
from zhero._system.errors import ExportInvalid, QueueFull

SPECS = (SYNC, CHARGE)
STRIPE = LimitOverride("stripe", running=1, at_ms=5)


def test_overrides_move_to_another_cluster() -> None:
    source = earlier_cluster("x", "y", specs=SPECS).peers["x"]
    set_for_customers(source, 600)
    source.ask_and_wait(SetLimit("stripe", starts=10, per_ms=1_000, burst=2))
    source.ask_and_wait(SetLimit("t()", is_reset=True))
    contents = export(source)
    assert contents.summary().overrides == 601
    cluster = form_cluster("a", "b", specs=SPECS)
    assert load(other_than_owner(cluster), contents).added.overrides == 601
    assert [stored(peer) for peer in cluster.peers.values()] == [stored(source)] * 2


def test_import_replaces_no_newer_change_and_adds_nothing_expired() -> None:
    cluster = form_cluster("a", "b", specs=SPECS)
    peer = owner_of(cluster)
    peer.ask_and_wait(SetLimit("stripe", is_reset=True))
    peer.ask_and_wait(SetLimit("customers", running=4))
    older = [STRIPE, LimitOverride("customers", running=2, at_ms=5), LimitOverride("t()", running=2, until_ms=9)]
    assert load(peer, Contents(1, overrides=older)).added.overrides == 0
    assert running_values(peer) == [4]


def test_export_from_journals_has_the_newest_record_of_any_journal() -> None:
    cluster = form_cluster("a", "b", specs=SPECS, disks=True)
    a, b = cluster.peers.values()
    for name in ("stripe", "customers"):
        a.ask_and_wait(SetLimit(name, running=3))
    cluster.run(10)
    a.can_write = False
    b.ask_and_wait(SetLimit("stripe", is_reset=True))
    cluster.run(10)
    disks = [peer.disk for peer in (b, a) if peer.disk is not None]
    journals = [StoredJournal(Path(), disk.node, "test", disk.recover(), []) for disk in disks]
    contents = merge_journals(journals, 0, no_progress, salvage=False).contents()
    assert [override.name for override in contents.overrides] == ["customers"]


def test_import_is_refused_if_the_table_would_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore, "OVERRIDES_MAX_COUNT", 1)
    peer = form_cluster("a", specs=SPECS).peers["a"]
    peer.ask_and_wait(SetLimit("customers", running=4))
    with pytest.raises(QueueFull, match="nothing was imported"):
        load(peer, Contents(1, overrides=[STRIPE]))


def test_file_with_overrides_has_version_3_and_is_validated() -> None:
    lines = [*export_lines(Contents(1, overrides=[STRIPE]), no_progress)]
    assert b'"version":3' in lines[0]
    assert lines[1].startswith(b'{"type":"override","limit":"stripe","at_ms":5,"running":1,')
    lines[1] = b'{"type":"override","limit":"stripe","at_ms":5,"starts":1}\n'
    with pytest.raises(ExportInvalid, match="line 2: a value is out of range"):
        parse_export(lines, "export", no_progress)
