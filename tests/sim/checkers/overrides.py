"""Checks that an older override of a limit never replaces a newer one, and that the members converge (guarantee P9).

- On one process, the version of the record for a limit and key never decreases, and no record disappears.
- Once the cluster has recovered, all nodes have the same records, and each is one that the model allows.

`limits.py` checks that the overrides are enforced.
"""

from collections import Counter

from zhero._model.schema.constraints import PoolKey
from zhero._model.schema.effects import Caller
from zhero._model.schema.overrides import LimitOverride, SetLimit
from zhero._model.schema.requests import ActionResult, Answer

from ..coverage import count_exemption
from ..model.overrides import NEVER_US, NO_OVERRIDE, OverrideCall, OverrideModel
from ..processes.node import SimNode
from ..trace import InvariantViolation
from .pauses import CLOCK_ERROR_US
from .staleness import Staleness


class OverrideChecker:
    """A checker that compares the overrides of the nodes with each other and with the model."""

    def __init__(self, staleness: Staleness, coverage: Counter[str]) -> None:
        self._staleness = staleness
        self._coverage = coverage
        self.model = OverrideModel(CLOCK_ERROR_US)
        self._pending: dict[tuple[SimNode, Caller], list[OverrideCall]] = {}  # A client can resend its call.
        self._seen: dict[SimNode, tuple[int, dict[PoolKey, LimitOverride]]] = {}  # the last hash and records

    def on_call(self, node: SimNode, caller: Caller, call: SetLimit, at_us: int) -> None:
        """Record a call that sets or resets an override."""
        # A node that is joining or recovering handles the call later.
        item = OverrideCall(call, at_us, at_us if node.engine.status.is_stable else NEVER_US)
        self.model.calls.setdefault((call.name, call.key), []).append(item)
        self._pending.setdefault((node, caller), []).append(item)

    def on_answer(self, node: SimNode, caller: Caller, call: SetLimit, answer: Answer, at_us: int) -> None:
        """Record that the members have confirmed a call, or forget the call if it was refused."""
        pending = [item for item in self._pending.pop((node, caller), []) if item.call == call]
        for item in pending:
            item.latest_us = min(item.latest_us, at_us)
        if pending and not isinstance(answer, ActionResult):
            self.model.calls[call.name, call.key].remove(pending[-1])
        elif pending and isinstance(answer, ActionResult):
            pending[0].confirmed_us = NEVER_US if answer.unreachable else at_us
            self._coverage["override reset" if call.is_reset else "override set"] += answer.done

    def after_step(self, node: SimNode) -> None:
        """Check that no record of a node has become older.

        Raises:
            InvariantViolation: An older record has replaced a newer one.
        """
        table = node.engine.status.overrides
        seen_hash, seen = self._seen.get(node, (0, {}))
        if table.hash == seen_hash:
            return
        records = {(item.name, item.key): item for item in table}
        self._seen[node] = table.hash, records
        for key, previous in seen.items():
            if key not in records or records[key].at_ms < previous.at_ms:
                raise InvariantViolation(
                    f"P9: an older override of {previous.name} replaced a newer one on {node.address}", previous.name
                )

    def find_mismatch(self, nodes: list[SimNode], now_us: int) -> InvariantViolation | None:
        """Return an error if the nodes of a recovered cluster differ, or have a wrong override. Otherwise None."""
        tables = [{*node.engine.status.overrides} for node in nodes]
        for node, table in zip(nodes, tables, strict=True):
            for differing in sorted(item.name for item in table ^ tables[0]):
                text = f"P6: {node.address} and {nodes[0].address} have different overrides of {differing}"
                return InvariantViolation(text, differing)
        active = {
            (item.name, item.key): item for node in nodes[:1] for item in node.engine.status.overrides.all_active()
        }
        for key in self.model.calls if nodes else ():
            if _values(active.get(key, NO_OVERRIDE)) in map(_values, self.model.states(key, now_us, now_us)):
                continue
            if not (exemption := self._find_loss(key, now_us, now_us)):
                return InvariantViolation(f"P9: the override of {key[0]} is not that of the last call", key[0])
            count_exemption(self._coverage, "P9: an override was lost", exemption)
        return None

    def find_exemption(self, keys: list[PoolKey], since_us: int, now_us: int) -> str:
        """Name a reason why a node may have lacked the confirmed overrides of `keys` since `since_us`, or return ""."""
        confirmed = [key for key in keys if self.model.last_confirmed(key, since_us)]
        losses = (self._find_loss(key, since_us, now_us) for key in confirmed)
        return (self._staleness.find_separation(since_us) or next(filter(None, losses), "")) if confirmed else ""

    def _find_loss(self, key: PoolKey, since_us: int, now_us: int) -> str:
        last = self.model.last_confirmed(key, since_us)
        return "" if last is None else self._staleness.find_loss(last.at_us, 1, now_us)


def _values(override: SetLimit | LimitOverride) -> tuple[int, int, int, int]:
    return override.running, override.starts, override.per_ms, override.burst
