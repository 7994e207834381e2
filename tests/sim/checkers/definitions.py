"""Records which task definitions each process has had, and when.

During a deploy, the members define a task differently, and the cluster uses the highest version among its members. That
version changes when a member is updated, joins or dies, and each node notices at a different time. A checker therefore
accepts any version that some process had recently.
"""

from dataclasses import dataclass

from zhero._model.schema.values import TaskSpec

from ..processes.node import SimNode
from ..trace import TraceStep

_NEVER_US = 1 << 60


@dataclass(slots=True)
class _TaskTable:
    """The definitions that one process had until `replaced_us`, or until it exited."""

    node: SimNode
    specs: dict[str, TaskSpec]
    replaced_us: int = _NEVER_US

    @property
    def until_us(self) -> int:
        return min(self.replaced_us, self.node.exited_at_us if self.node.has_exited else _NEVER_US)


class DefinitionHistory:
    """The task definitions of all processes in one simulation."""

    def __init__(self) -> None:
        self._tables: list[_TaskTable] = []
        self._current: dict[SimNode, _TaskTable] = {}

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the definitions that a process has received in this simulation step, if any."""
        if step.method == "define":
            if node in self._current:
                self._current[node].replaced_us = step.at_us
            self._current[node] = _TaskTable(node, {spec.name: spec for spec in step.argument})
            self._tables.append(self._current[node])

    def versions_since(self, task: str, since_us: int) -> list[TaskSpec]:
        """Return the definitions of a task that may have been in effect since `since_us`.

        If no process has had the task since then, return all of its definitions, because a node keeps the last one
        that it has seen.
        """
        tables = [table for table in self._tables if task in table.specs]
        recent = [table for table in tables if table.until_us >= since_us]
        return [table.specs[task] for table in recent or tables]
