"""The public view of a member that has died."""

from __future__ import annotations

from datetime import datetime

from zhero._system.lazy_dataclass import dataclass

from ..cron.expressions import in_zone
from ..schema.health import Death
from .local_times import format_time


@dataclass(frozen=True, slots=True)
class DeathView:
    """A member that has crashed, was killed, or has stopped responding.

    Attributes:
        node: The name of the member.
        endpoint: The network address that it had.
        pid: The id of its process.
        at: The time at which the cluster declared it dead.
        is_history_missing: Whether no member is known to use its data directory. The history may then lack the jobs
            that it has recorded.
    """

    node: str
    endpoint: str
    pid: int
    at: datetime
    is_history_missing: bool

    def __str__(self) -> str:
        history = "; the jobs that it has recorded may be missing from the history" if self.is_history_missing else ""
        return f"{self.node} died at {format_time(self.at)}{history}"


def to_death_view(death: Death) -> DeathView:
    member = death.member
    return DeathView(
        member.name, member.endpoint, member.pid, in_zone(death.at_ms, "UTC"), not death.is_directory_in_use
    )
