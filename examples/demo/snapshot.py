"""A snapshot of the demo's cluster, formatted as table rows for a terminal or as one plain line."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from zhero._model.views.models import ClusterView, MemberView

MEMBER_COLUMNS = ("MEMBER", "STATE", "OWNER", "BUSY", "RUNS", "SHARE", "PROCESS")
UNKNOWN = "-"


@dataclass(frozen=True, slots=True)
class DemoSnapshot:
    """The state of the cluster and the progress of the demo at one time.

    Attributes:
        elapsed_s: The time since the demo started.
        view: The latest cluster status, or None if none has been received.
        finished: The number of files whose analysis has finished at least once.
        shares: The number of runs that each node has started.
    """

    elapsed_s: float
    view: ClusterView | None
    finished: int
    total: int
    shares: Mapping[str, int]
    killed: Collection[str]

    def rows(self) -> list[tuple[str, ...]]:
        """Return the rows for `MEMBER_COLUMNS`: the current members, oldest first, and then the former members."""
        members = sorted(self.view.members if self.view else (), key=lambda member: member.joined)
        names = {member.name for member in members}
        rows: list[tuple[str, ...]] = [
            (
                member.name,
                self._format_state(member),
                "owner" if member.owner else "",
                f"{member.busy} of {member.slots}" if self._is_running(member) else UNKNOWN,
                *self._format_runs(member.name),
                str(member.pid),
            )
            for member in members
        ]
        gone = [name for name in sorted({*self.shares, *self.killed}) if name not in names]
        return rows + [
            (name, "killed" if name in self.killed else UNKNOWN, "", UNKNOWN, *self._format_runs(name), UNKNOWN)
            for name in gone
        ]

    def format_queues(self) -> str:
        """Format the queue sizes, the number of under-replicated jobs and the members that did not reply."""
        if self.view is None:
            return "waiting for the cluster to report its status"
        parts = [f"{name} {count}" for name, count in self.view.queues.items()]
        parts.append(f"under-replicated {self.view.degraded}")
        if self.view.silent:
            parts.append(f"no reply from {', '.join(self.view.silent)}")
        return ", ".join(parts)

    def format_line(self) -> str:
        """Format the whole snapshot as one line."""
        members = ", ".join(
            f"{name}{'*' if owner else ''} {state if state != 'alive' else runs}"
            for name, state, owner, _, runs, *_ in self.rows()
        )
        return (
            f"{self.elapsed_s:5.1f} s  {self.finished}/{self.total} files | {members or 'no members'} | "
            f"{self.format_queues()}"
        )

    def _is_running(self, member: MemberView) -> bool:
        return member.standing in ("alive", "suspect") and member.name not in self.killed

    def _format_state(self, member: MemberView) -> str:
        """Return a member's state as text for the display.

        If the node was killed but its peers have not declared it dead yet, also show the state that the peers see.
        """
        if member.name in self.killed:
            return "killed" if member.standing == "dead" else f"killed (seen {member.standing})"
        return "lagging" if member.lagging else member.standing

    def _format_runs(self, name: str) -> tuple[str, str]:
        runs, all_runs = self.shares.get(name, 0), sum(self.shares.values())
        return str(runs), f"{100 * runs / all_runs:.0f} %" if all_runs else UNKNOWN
