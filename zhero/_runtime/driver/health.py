"""The runtime's part of a node's status: stuck threads, a lack of file descriptors, and the journal."""

from zhero._model.schema.health import NodeHealth
from zhero._model.schema.schedules import scheduled_run_of

from ..executor.executor import Executor
from ..network.descriptors import descriptor_limit
from ..network.listening import has_free_descriptors


def check_health(executor: Executor, node: str, *, has_journal: bool) -> NodeHealth:
    with executor.pools.lock:
        timed = [active.run for active in executor.active.values() if active.handler.timeout_ms is not None]
    return NodeHealth(
        node,
        executor.runner.stopper.overdue.describe(),
        [run.job for run in timed if run.number or scheduled_run_of(run.header.carried)],
        0 if has_free_descriptors() else descriptor_limit(),
        has_journal,
    )
