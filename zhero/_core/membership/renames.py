"""The earlier names of renamed tasks (the task option `renamed_from`).

A job keeps the name under which it was enqueued, so a rename changes nothing that is stored, and members with the old
code can still run their jobs. A member announces each earlier name as a task of its own: a copy of the renamed task,
with its queue, limits and other options. Whatever else is stored by name applies to all names of the task:

- pause rules, in `Pauses.merge`, and overrides of limits, in `Overrides.merge`
- custom ids, in `Admission.put`, and deduplication keys, in `calls/unique.py`
- the schedule of a periodic task, in `dispatch/schedules/renamed_schedules.py`

A job with the new name stores the earlier names in its definition, so that the old code can run it. When no member has
the new name any more, the primary of such a job treats the rollback as a rename in the opposite direction.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.limits import TASKS_MAX_COUNT
from zhero._model.schema.values import TaskSpec


def under_all_names(spec: TaskSpec, earlier: Sequence[str]) -> list[TaskSpec]:
    """Return the descriptions that a member announces for a task with these earlier names."""
    if not earlier:
        return [spec]
    code = parse_definition(spec.definition)._replace(renamed_from=tuple(earlier))
    return [replace(spec, definition=code.text), *[under_old_name(spec, name) for name in earlier]]


def under_old_name(spec: TaskSpec, name: str) -> TaskSpec:
    """Return the description of a task for one of its earlier names. Only the current name has scheduled runs."""
    # The function may have moved and changed with the rename, and must still count as the one that old jobs require.
    code = parse_definition(spec.definition)._replace(function="", file="", digest="", renamed_from=())
    return replace(spec, name=name, renamed_to=spec.name, frequency_ms=0, cron="", function="", definition=code.text)


class Renames:
    """The renames that the members have announced, and those that they have rolled back.

    Attributes:
        current_names: The current name for each earlier name, and for each name that was rolled back.
    """

    def __init__(self) -> None:
        self.current_names: dict[str, str] = {}
        self._other_names: dict[str, tuple[str, ...]] = {}
        self._stored: dict[str, tuple[str, ...]] = {}  # the earlier names of each task, according to its jobs

    def learn(self, stored: Mapping[str, tuple[str, ...]]) -> bool:
        """Remember the earlier names that stored jobs have. Return whether `rebuild` must be called."""
        new = {task: names for task, names in stored.items() if self._stored.get(task) != names}
        if len(self._stored) + len(new) > TASKS_MAX_COUNT:
            return False
        self._stored.update(new)
        return bool(new)

    def current_name(self, task: str) -> str:
        return self.current_names.get(task, task)

    def other_names(self, task: str) -> tuple[str, ...]:
        """Return the names of a task other than `task`, which can be its current name or an earlier one."""
        return self._other_names.get(task, ())

    def rebuild(self, tables: Collection[Mapping[str, TaskSpec]]) -> None:
        """Collect the renames in the members' task tables. If they contradict each other, the first one wins."""
        current: dict[str, str] = {}
        for table in tables:
            for old, spec in table.items():
                # A deploy can rename a task for the second time, or back, while members with the first rename run.
                new = current.get(spec.renamed_to, spec.renamed_to)
                if spec.renamed_to and spec.renamed_to in table and old not in current and new != old:
                    current = {name: new if target == old else target for name, target in current.items()}
                    current[old] = new
        defined = {name for table in tables for name in table} if self._stored else set[str]()
        for task, names in self._stored.items():
            if task not in defined and (old := next((name for name in names if name in defined), "")):
                current[task] = current.get(old, old)
        groups: dict[str, list[str]] = {}
        for old, new in current.items():
            groups.setdefault(new, [new]).append(old)
        self.current_names = current
        self._other_names = {
            name: tuple([other for other in names if other != name]) for names in groups.values() for name in names
        }
