"""What it would cost if a job killed its worker, for each member.

A job that kills its worker may also kill the worker's host, because a container that exhausts its memory is killed as a
whole. The members of one host therefore share their risks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ..membership.member_list import DepartedMember, Member, MemberList
from ..schema.ids import NodeId
from ..schema.members import Incarnation, MemberState, ShardSummary

TAKEOVER_MS = 2_000
"""How long after a death the backups are assumed to have the dead member's jobs, whatever their heartbeats show."""


class Risk(NamedTuple):
    """The reasons against giving a job to a worker, most important first.

    Attributes:
        may_be_dead: Whether the worker may have died already. A job that is sent to it would count a death in vain.
        has_last_copy: Whether jobs would be lost with the worker.
        has_last_delayed_copy: Whether these jobs include the delayed shard.
    """

    may_be_dead: bool
    has_last_copy: bool
    has_last_delayed_copy: bool


def assess_risks(members: MemberList, now_ms: int) -> dict[Incarnation, Risk]:
    """Return the risk of each member, from the shard summaries in the member list."""
    dead = [departed for departed in members.departed.values() if departed.state is MemberState.DEAD]
    died_at_ms = {departed.info.host: departed.since_ms for departed in dead}
    # If the cluster has only ever had one host, its members die separately, or else no choice would help.
    is_one_host = len({*died_at_ms, *[member.info.host for member in members]}) == 1

    def unit_of(member: Member) -> object:
        return member.incarnation if is_one_host else member.info.host

    last_copies: dict[object, bool] = {}  # unit -> whether it has the last copy of the delayed shard
    for summary, nodes in _copies(members, dead, now_ms):
        holders = [member for member in map(members.get_by_node, nodes) if member is not None]
        units = set(map(unit_of, holders))
        if summary.jobs and len(units) == 1 and not any(member.info.durable_disk for member in holders):
            (unit,) = units
            last_copies[unit] = last_copies.get(unit, False) or summary.shard_id.name == "delayed"
    risks: dict[Incarnation, Risk] = {}
    for member in members:
        is_silent = not is_one_host and member.last_seen_at_ms <= died_at_ms.get(member.info.host, -1)
        may_be_dead = member is not members.local and (is_silent or member.state is MemberState.SUSPECT)
        unit = unit_of(member)
        risks[member.incarnation] = Risk(may_be_dead, unit in last_copies, last_copies.get(unit, False))
    return risks


def _copies(
    members: MemberList, dead: Iterable[DepartedMember], now_ms: int
) -> Iterator[tuple[ShardSummary, tuple[NodeId, ...]]]:
    """Yield each shard with the nodes that have a copy of it."""
    for member in members:
        for summary in member.shards:
            yield summary, (member.incarnation.node, *summary.backups)
    for departed in dead:
        for summary in departed.shards if now_ms < departed.since_ms + TAKEOVER_MS else ():
            yield summary, summary.backups
