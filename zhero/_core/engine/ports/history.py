"""The engine's interface to the node's job history."""

from collections.abc import Mapping, Sequence
from functools import partial

from zhero._model.schema.effects import Effect
from zhero._model.schema.history import HistoryHooks

from ...membership.departures import fate_of
from ..components import Components
from ..rounds import Rounds


class HistoryPort:
    """Takes the history's replies, and exposes the parts that the history may use because they cause no effects.

    Attributes:
        task_specs: The cluster's definition of each task.
        wait_times: The wait time histogram of each task; see `WaitTimes`.
    """

    def __init__(self, parts: Components, rounds: Rounds) -> None:
        self._parts = parts
        self._rounds = rounds
        self.calls = parts.history_calls
        self.counters = parts.inspection.counters
        self.fate_of = partial(fate_of, parts.members)
        self.task_specs = parts.members.job_specs
        self.wait_times: Mapping[str, Sequence[int]] = parts.sender.wait_times.by_task

    def set_hooks(self, hooks: HistoryHooks) -> None:
        """Connect the engine to the node's job history."""
        self.calls.hooks = hooks
        self._parts.finished.record_ending = hooks.record_ending
        self._parts.finished.record_interruption = hooks.record_interruption

    def handle_reply(self, ticket: int, data: bytes, now_ms: int) -> list[Effect]:
        """Handle the reply of this node's history to a request from `HistoryHooks.serve`."""
        return self._rounds.cluster_input(now_ms, self.calls.handle_local_reply, ticket, data, now_ms)

    def handle_handed_over(self, now_ms: int) -> list[Effect]:
        """Continue the graceful shutdown, which `HistoryHooks.may_leave` has delayed."""
        return self._rounds.review(now_ms)
