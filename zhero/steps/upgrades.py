"""Hold back a call that the previous release does not know, until no member of the cluster runs that release."""

from __future__ import annotations

from contextlib import suppress

from ..core.rules.releases import is_previous_release
from ..core.schema.requests import ClusterStatus, GetStatus
from ..errors import NotReached
from .run import Run
from .waits import BranchWait

_TEXT = "waiting until all nodes are upgraded"
_OBSTACLE = "a node with zhero 0.4.0 could take the job over"


async def await_upgrade(run: Run) -> None:
    """Return when no member runs the previous release. The job waits in memory, so that it stays on this node."""
    state = run.state

    async def is_upgraded() -> bool:
        if state.settings.has_old_members:
            with suppress(NotReached):
                members = (await state.channel.request(GetStatus(), ClusterStatus)).members
                if not any(is_previous_release(status.member.version) for status in members):
                    state.settings = state.settings._replace(has_old_members=False)
        return not state.settings.has_old_members

    if state.settings.has_old_members:
        await run.waits.wait(BranchWait(None, _TEXT, obstacle=_OBSTACLE), is_upgraded)
