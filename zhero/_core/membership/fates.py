"""What has become of the worker of an attempt that has ended without a report."""

from typing import NamedTuple

from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.records import Interruption

from .member_list import MemberList
from .shutdown import Stage

_CAUSE_BY_FINAL_STATE: dict[MemberState | None, Interruption] = {
    MemberState.LEFT: Interruption.STOPPED,
    MemberState.DEAD: Interruption.DIED,
}


class Fate(NamedTuple):
    """The fate of a worker.

    Attributes:
        cause: Why the worker would not report an attempt.
        name: The worker's name, or an empty string if it is not known.
        is_gone: Whether the worker has died or left.
    """

    cause: Interruption
    name: str
    is_gone: bool


def fate_of(members: MemberList, worker: Incarnation | None) -> Fate:
    if worker is None:
        return Fate(Interruption.LOST, "", is_gone=False)
    if (member := members.get(worker)) is None:
        departed = members.departed.get(worker)  # An earlier process of this node is not among them.
        cause = _CAUSE_BY_FINAL_STATE.get(members.final_state(worker), Interruption.LOST)
        return Fate(
            cause,
            "" if departed is None else departed.info.name,
            is_gone=departed is not None or not members.has_process(worker),
        )
    has_left = member is members.local and members.shutdown.stage is Stage.LEFT
    return Fate(
        Interruption.STOPPED if has_left or member.is_leaving else Interruption.LOST, member.info.name, has_left
    )
