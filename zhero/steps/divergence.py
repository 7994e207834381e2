"""Report a replay that has run a new step in place of a saved one.

A deploy may do that on purpose, so the job continues. Without a deploy, code outside steps has decided differently than
in an earlier run, and the job has had the effects of both paths.
"""

from ..codec.step_record import CallId, CallKind, EntryOutcome
from ..core.schema.ids import format_job_id
from ..core.schema.values import Run
from ..diagnostics.logger import LOG
from .replay import Replay

_DIVERGED = (
    "! a job has run the step %s, and has not reached its saved step %s task=%s id=%s: unless a deploy has changed "
    "its steps, code outside steps has taken another path. Move whatever decides that, such as a query, the time or a "
    "timeout of a thread, into a step"
)


class Divergence:
    """The new steps that one run has made before it had replayed the saved calls of their branch."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._early: dict[bytes, str] = {}  # the name of the first such step of each branch

    def note_new_step(self, call: CallId) -> None:
        with self._replay.lock:
            if self._replay.is_behind(call.branch):
                self._early.setdefault(call.branch, call.name)

    def report(self, run: Run) -> None:
        """Log a warning if such a branch has omitted a saved step. Call this when the run has gone as far as it can."""
        for call, entries in self._replay.saved.items() if self._early else ():
            has_run = call.kind is CallKind.STEP and entries[-1].outcome is EntryOutcome.RETURNED
            if has_run and call.branch in self._early and self._replay.is_unclaimed(call):
                LOG.warning(_DIVERGED, self._early[call.branch], call.name, run.header.task, format_job_id(run.job))
                return
