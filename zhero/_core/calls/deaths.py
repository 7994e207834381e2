"""The recent deaths of members, for the status. They are read from the tombstones of the member list."""

from collections.abc import Iterable

from zhero._model.schema.health import Death
from zhero._model.schema.members import MemberState

from ..membership.member_list import DepartedMember, MemberList

DEATHS_MAX_COUNT = 20
"""The number of deaths that the status lists. Earlier ones are left out."""


def witnessed_deaths(members: MemberList, now_ms: int) -> list[Death]:
    """Return the deaths that this node has seen, without those of processes that have rejoined since."""
    # A later incarnation of a process replaces the earlier ones.
    last = {(it.node, it.boot): members.departed[it] for it in sorted(members.departed)}
    wall_ms = members.time.wall_ms(now_ms)
    return latest_deaths(
        Death(item.info, wall_ms - (now_ms - item.since_ms), _is_directory_in_use(members, item))
        for item in last.values()
        if item.state is MemberState.DEAD and item.was_member and not item.info.is_recovery_node
        if not members.has_process(item.info.incarnation)
    )


def _is_directory_in_use(members: MemberList, dead: DepartedMember) -> bool:
    node = dead.info.incarnation.node  # A node keeps its id only together with its journal.
    return any(it.incarnation.node == node or it.directory_id == dead.directory_id != 0 for it in members)


def latest_deaths(deaths: Iterable[Death]) -> list[Death]:
    """Return the first report of each process's death, oldest first."""
    first: dict[object, Death] = {}
    for death in sorted(deaths, key=lambda death: death.at_ms):
        first.setdefault(death.member.incarnation[:2], death)
    return [*first.values()][-DEATHS_MAX_COUNT:]
