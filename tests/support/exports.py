"""Export and import against engines with a controlled clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from tests.support.engine_cluster import ALL, ONCE, Cluster, Peer, T
from zhero._api.exports.contents import Contents, no_progress
from zhero._api.exports.file_format import export_lines, parse_export
from zhero._api.exports.from_cluster import contents_of_cluster
from zhero._api.exports.requests import Ask
from zhero._api.exports.restore import restore
from zhero._model.schema.ids import NodeId
from zhero._model.schema.requests import Answer, Call
from zhero._model.schema.values import TaskSpec
from zhero._model.views.exports import ImportSummary

Hook = Callable[[Call], None]
"""A function that runs before each call, to inject a fault."""


def earlier_cluster(*names: str, slots: int = 0, specs: tuple[TaskSpec, ...] = ()) -> Cluster:
    """Return a cluster whose nodes have other ids than those of `form_cluster`, and whose jobs run for a minute."""
    cluster = Cluster()
    for name in names:
        peer = cluster.start(name, *names[:1], slots=slots, node=NodeId(name.encode().ljust(16)))
        peer.run_duration_ms = 60_000
        peer.define(T, ONCE, ALL, *specs)
    cluster.run(8_000)
    return cluster


def asking(peer: Peer, before: Hook) -> Ask:
    async def ask(call: Call) -> Answer:
        before(call)
        peer.cluster.run(3)
        return peer.ask_and_wait(call, 60_000)

    return ask


def export(peer: Peer, before: Hook = lambda call: None) -> Contents:
    """Export the cluster through `peer`, and return the contents as they are read back from the file."""
    contents = asyncio.run(contents_of_cluster(asking(peer, before), no_progress))
    return parse_export(export_lines(contents, no_progress), "export", no_progress)


def load(peer: Peer, contents: Contents, before: Hook = lambda call: None, *, paused: bool = False) -> ImportSummary:
    """Import `contents` through `peer`."""
    return asyncio.run(restore(asking(peer, before), contents, no_progress, paused=paused))


def other_than_owner(cluster: Cluster) -> Peer:
    return [peer for peer in cluster.peers.values() if peer.running and not peer.is_owner][-1]


def stored_count(cluster: Cluster) -> int:
    """Count the jobs and the staged parts of the running members."""
    return sum(peer.engine.status.shards.jobs_count for peer in cluster.peers.values() if peer.running)
