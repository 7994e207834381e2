"""Tasks and questions for the tests of limit overrides against engines with a controlled clock."""

from __future__ import annotations

from tests.support.conversations import Node
from tests.support.engine_cluster import Peer
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.overrides import LimitOverride, ListOverrides, OverrideList, SetLimit
from zhero._model.schema.requests import ActionResult
from zhero._model.schema.values import TaskSpec

CUSTOMERS = LimitSpec("customers", running=1, by="customer")
SYNC = TaskSpec("sync", limits=(CUSTOMERS,))
CHARGE = TaskSpec("charge", limits=(LimitSpec("stripe", running=2),))


def key(customer: object) -> bytes:
    return encode(customer, "key")


def listing(node: Node | Peer, call: ListOverrides | None = None) -> OverrideList:
    answer = (node.ask if isinstance(node, Node) else node.ask_and_wait)(call or ListOverrides())
    assert isinstance(answer, OverrideList), answer
    return answer


def stored(peer: Peer) -> list[LimitOverride]:
    """Return the active overrides in the peer's own table. A listing would show those of the owner."""
    return peer.engine.status.overrides.all_active()


def running_values(peer: Peer) -> list[int]:
    return [override.running for override in stored(peer)]


def set_for_customers(peer: Peer, count: int) -> None:
    """Override the limit of the first `count` customers, one call after another."""
    for customer in range(count):
        peer.ask(SetLimit("customers", key(customer), running=5))
        if not customer % 50:
            peer.cluster.run(3)
    peer.cluster.until(lambda: peer.answer is not None)
    assert peer.answer == ActionResult(True)
