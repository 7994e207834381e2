"""*Twins* are parallel branches that begin with equal calls, so that only the order of those calls tells them apart.

That order is equal in every run if it is the order in which the code has created their asyncio tasks. Otherwise a
replay could give a branch the result of its twin.
"""

from collections.abc import Sequence

from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, read_unordered, unordered_entry
from zhero._system.errors import StepChanged

from .asyncio_internals import creation_number, is_in_as_completed
from .branches import current_branch
from .names import describe
from .order import ReplayOrder
from .replay import Replay
from .state import RunState


class Twins:
    """The first calls of the branches of one run."""

    def __init__(self, state: RunState, replay: Replay, order: ReplayOrder, entries: Sequence[RecordEntry]) -> None:
        self._state, self._replay, self._order = state, replay, order
        self._unordered = read_unordered(entries)
        self._last: dict[bytes, object] = {}  # the branch that has last begun with each call
        self._checked: set[bytes] = set()

    def check(self, call: CallId) -> None:
        """Note the first call of a branch. Fail the job if its saved result may be that of a twin."""
        if call.kind not in (CallKind.STEP, CallKind.CHILD):
            return
        entry, branch = unordered_entry(call), current_branch()
        earlier, self._last[entry.data] = self._last.get(entry.data), branch
        if earlier is not None and entry.data not in self._unordered and self._is_out_of_order(earlier, branch):
            self._unordered.add(entry.data)
            self._state.defer(entry)
        if entry.data in self._unordered and entry.data not in self._checked:
            self._checked.add(entry.data)
            if len(self._saved_results(call)) > 1:
                self._state.fail(
                    StepChanged(
                        f"several parallel branches begin with {describe(call)} and equal arguments, in no fixed "
                        "order, so it is unknown which saved result belongs to which. Nothing has run again. Pass an "
                        "argument that tells them apart, list it in `key=` if there is one, and start the job afresh"
                    )
                )

    def _is_out_of_order(self, earlier: object, branch: object) -> bool:
        if isinstance(branch, int) or isinstance(earlier, int):
            return earlier != branch and self._order.is_calling(earlier)
        return is_in_as_completed(branch) or 0 < creation_number(branch) < creation_number(earlier)

    def _saved_results(self, call: CallId) -> set[bytes]:
        outcomes = [saved[-1] for other, saved in self._replay.saved.items() if other[:4] == call[:4]]
        return {entry.data for entry in outcomes if entry.outcome is EntryOutcome.RETURNED}
