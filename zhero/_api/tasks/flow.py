"""Workflows: graphs of jobs in which some jobs depend on the results of others.

A `Flow` collects steps in memory and sends them to the cluster in one call. The cluster accepts either all steps or
none. `_core/dispatch/workflows/runner.py` contains the code that runs the steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heappush
from typing import Any, Literal, NoReturn, Self, cast, get_args, overload

from zhero._model.codec.annotations import refuses_none
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.limits import STEPS_MAX_COUNT
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.workflows import InputKind, StepInput, StepSpec
from zhero._runtime.channel import channel_of, require_no_event_loop
from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.units import Duration

from .enqueue import Prepared, PreparedFlow, prepare
from .flow_values import CleanupInput, Placeholder, StepFailure, find_placeholder, may_take, take_step_options
from .function_task import FunctionTask
from .job import Job
from .running_nodes import any_hub, default_node, require_hub
from .task import OPTIONS, Async, HasRun, Task
from .template import HubBase, JobTemplate, definition_of, template_for
from .transactions import submit_or_defer, submit_or_defer_soon, submit_or_defer_sync

RunOn = Literal["succeeded", "ended", "failed"]


class FlowStep(Placeholder):
    """A step of a workflow. If you pass it as an argument to another step, that step receives this step's result.

    Attributes:
        flow: The workflow that contains the step.
        place: The zero-based position of the step, in the order in which the steps were added.
        task: The name of the step's task.
    """

    __slots__ = ("flow", "place", "task")

    def __init__(self, flow: Flow, place: int, task: str) -> None:
        self.flow = flow
        self.place = place
        self.task = task

    def __repr__(self) -> str:
        return f"<step {self.place + 1} of {self.flow!r}: {self.task}>"

    def __iter__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} has no result yet, so you cannot iterate over it: use `flow.map(task, step)` to run a task for "
            "each element"
        )

    def then(self, *steps: Any) -> None:
        """Make the given steps wait until this step has finished. They do not receive the result of this step.

        Args:
            *steps: Values returned by `add` or `map` of the same workflow.
        """
        for step in steps:
            self.flow.then(self, step)


@dataclass(slots=True)
class _InputDraft:
    """An argument that gets its value when its step starts. `StepInput` describes the fields."""

    indexes: list[int]
    is_list: bool = False
    kind: InputKind = "result"


@dataclass(slots=True)
class _StepDraft:
    """A step that has been added to a workflow, but has no number yet.

    Attributes:
        prepared: The task, with the arguments that are plain values.
        inputs: The arguments that are placeholders, by parameter name.
        after: The indexes of the steps that must finish before this step starts.
        each: For a step from `Flow.map`, the name of the parameter that receives each list element. Otherwise empty.
        run_on: After which outcomes of the other steps the step runs.
        retries: Overrides the task's `retries`.
    """

    prepared: Prepared
    inputs: dict[str, _InputDraft]
    after: set[int]
    each: str
    run_on: RunOn
    retries: int | None


class Flow:
    """A workflow: a set of jobs that depend on one another and are enqueued together.

    Passing the return value of `add` or `map` as an argument to another step creates a dependency. The arguments of a
    step are copied when it is added, but nothing is sent to the cluster before `enqueue`.

    `docs/guides/workflows.md` has the rules for retries, cleanup steps and results, and the size limits.

    Example:
        ```python
        flow = zhero.Flow("invoice 17")
        pages = flow.add(split, "17.pdf")   # placeholder for the result of split
        texts = flow.map(read_page, pages)  # one job for each page
        flow.add(store, texts, retries=3)
        job = await flow.enqueue()
        ```

    Args:
        name: A display name.
        id: An idempotency key that becomes the id of the workflow's job. Enqueueing twice with the same id creates one
            workflow.
        result_ttl: How long the workflow's result is kept, as a `Duration`. The default is the
            `result_ttl` of the task that produces the result, but at least one minute.
        enqueue_on_commit: As for `Task.options`.
        tags: The tags of the workflow, which its steps inherit.

    Raises:
        ParamsInvalid: `name` or `id` is empty or is not a string, or a tag is invalid.
        TaskInvalid: `result_ttl` is not a duration.
    """

    def __init__(
        self,
        name: str,
        *,
        id: str | None = None,
        result_ttl: Duration | None = None,
        enqueue_on_commit: bool | None = None,
        tags: Mapping[str, str] | None = None,
    ) -> None:
        if not isinstance(name, str) or not name.strip():  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise ParamsInvalid(f"Flow({name!r}): the name must be a non-empty string")
        self.name = name
        options = {"id": id, "enqueue_on_commit": enqueue_on_commit, "tags": tags}
        self._template = JobTemplate(WORKFLOW_TASK).with_options(options)
        self._result_ttl_ms: int | None = (
            None if result_ttl is None else OPTIONS.parse_one("result_ttl", result_ttl, repr(self))
        )
        self._steps: list[_StepDraft] = []
        self._hub: HubBase | None = None

    def __repr__(self) -> str:
        return f"<Flow {self.name!r}>"

    def on(self, node: HubBase) -> Self:
        """Return a copy of the workflow. The copy's `enqueue` method uses the given node or client.

        The copy and the original share one list of steps, so a step that is added to either appears in both.
        """
        clone = object.__new__(type(self))
        clone.__dict__.update(self.__dict__)
        clone._hub = require_hub(node)
        return clone

    # --- steps ----------------------------------------------------------------------------------------------------

    # At runtime, `add` always returns a `FlowStep`. The overloads declare the task's result type instead, so that a
    # type checker can check a result that is passed to another step. A task that returns None has no result to pass.
    # For such a task, the first overload declares `FlowStep`, so that the caller can use `then`.
    @overload
    def add[**Q, **P](self, task: FunctionTask[Q, P, Any, None], *args: P.args, **kwargs: P.kwargs) -> FlowStep: ...
    @overload
    def add[**Q, **P, R](self, task: FunctionTask[Q, P, Any, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add[**Q, **P, R](
        self, task: FunctionTask[Q, P, Any, R], *args: Any, retries: int, run_on: RunOn = ..., **kwargs: Any
    ) -> R: ...
    @overload
    def add[**Q, **P, R](self, task: FunctionTask[Q, P, Any, R], *args: Any, run_on: RunOn, **kwargs: Any) -> R: ...
    @overload
    def add[**P, R](self, task: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add[**P, R](self, task: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add(self, task: str, **kwargs: Any) -> Any: ...
    def add(self, task: Any, *args: Any, **kwargs: Any) -> Any:
        """Add a step that runs one job.

        Two keyword arguments configure the step instead of being passed to the task. `retries` overrides the task's
        number of retries, and `run_on="ended"` or `run_on="failed"` makes it a cleanup step. If the task has a
        parameter with one of these names, use `add_step`. `docs/guides/workflows.md` has the rules.

        Args:
            task: A task or its name. Options set with `Task.options` apply to the job, except `id`, `unique` and
                `extra`, which raise `ParamsInvalid`.
            *args: Positional arguments for the task. An argument can be a placeholder that `add` or `map` returned, or
                a list of placeholders. The task then receives the results of those steps.
            **kwargs: Keyword arguments for the task. They can be placeholders too.

        Returns:
            A placeholder (`FlowStep`) for the result of the job. For type checkers, it has the return type of `task`.

        Raises:
            ParamsInvalid: The arguments do not match the task or cannot be encoded.
            TaskInvalid: `task` is neither a task nor a name.
        """
        found = take_step_options(task, args, kwargs, ("retries", "run_on"))
        return self._add(task, args, kwargs, "", found.get("retries"), found.get("run_on", "succeeded"))

    def add_step(
        self, task: Task | str, params: Mapping[str, Any], *, retries: int | None = None, run_on: RunOn = "succeeded"
    ) -> Any:
        """Add a step like `add`, but with the task's arguments in a dict, where they cannot be mistaken for options.

        Use this method if the task has `**kwargs`, or a parameter named `retries` or `run_on`.

        Args:
            task: A task or its name.
            params: The arguments of the task, by parameter name. They can be placeholders.
            retries: Overrides the task's number of retries.
            run_on: "succeeded", "ended" or "failed". See `add`.

        Returns:
            A placeholder (`FlowStep`) for the result of the job.

        Raises:
            ParamsInvalid: The arguments do not match the task or cannot be encoded.
            TaskInvalid: `task` is neither a task nor a name.
        """
        if not isinstance(params, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise ParamsInvalid(f"flow.add_step takes the arguments as a dict, not as {type(params).__name__}")
        return self._add(task, (), dict(params), "", retries, run_on)

    @overload
    def map[R](self, task: FunctionTask[Any, Any, Any, R], items: Any, **kwargs: Any) -> list[R]: ...
    @overload
    def map(self, task: Task | str, *items: Any, **kwargs: Any) -> Any: ...
    def map(self, task: Task | str, *items: Any, **kwargs: Any) -> Any:
        """Add a step that runs one job for each element of a list that earlier steps produce.

        Args:
            task: A task or its name.
            *items: Exactly one value that provides the list. Pass the placeholder that `add` or `map` returned for a
                step whose result is a list, or pass a list of placeholders. Each job receives one element as its first
                argument. If the task is given by name, pass this value as a keyword argument instead:
                `flow.map("read_page", page=pages)`.
            **kwargs: Other arguments, which every job receives. As in `add`, `retries` overrides the task's number of
                retries. It is refused if the task could take an argument with this name.

        Returns:
            A placeholder for the list of results, in the order of the elements.

        Raises:
            ParamsInvalid: No list or several lists were given, or the arguments do not match the task.
        """
        retries = take_step_options(task, items, kwargs, ("retries",)).get("retries")
        name = template_for(task, None).task
        if "run_on" in kwargs and not may_take(task, "run_on"):
            raise ParamsInvalid(
                f"task {name}: flow.map has no option run_on, only retries: add a cleanup step with flow.add"
            )
        results = {key: value for key, value in kwargs.items() if _steps_in(value)}
        if len(items) == 1 and not isinstance(task, str):
            if not (each := definition_of(task).signature.first):
                raise ParamsInvalid(f"task {name}: flow.map needs a function with a positional parameter")
        elif not items and len(results) == 1:
            (each,) = results
        else:
            raise ParamsInvalid(
                f"task {name}: flow.map takes exactly one list, and runs a job for each element of that list"
            )
        if items and not _steps_in(items[0]):
            raise ParamsInvalid(
                f"task {name}: flow.map takes a value returned by flow.add, not an ordinary list. For an ordinary "
                f"list, write [flow.add({name}, item) for item in items]. You can pass the resulting list to a later "
                "step, which then receives the results of all these jobs"
            )
        return self._add(task, items, kwargs, each, retries, "succeeded")

    @property
    def failures(self) -> list[StepFailure]:
        """A placeholder for the list of the jobs that have failed. Pass it to a cleanup step.

        The list is empty if all steps have succeeded, and has at most 1,000 entries, oldest first. If the workflow was
        cancelled, the first entry is the workflow's own job, with the status "cancelled". Its `job_id` is the
        hexadecimal id, even if the workflow has a custom id.
        """
        return cast("list[StepFailure]", CleanupInput("failures"))

    def partial[R](self, mapped: list[R]) -> list[R | None]:
        """Return a placeholder for the results of those jobs of a `map` that have succeeded. Pass it to a cleanup step.

        The list has None in place of each missing result. It is empty if the mapped step never received its list.

        Args:
            mapped: A value returned by `map`.

        Raises:
            ParamsInvalid: `mapped` is not a mapped step of this workflow.
        """
        if not self._steps[self._index_of(mapped)].each:
            raise ParamsInvalid(f"flow.partial takes a value returned by flow.map, but got {mapped!r}")
        return cast("list[R | None]", CleanupInput("partial", mapped))

    def then(self, first: Any, second: Any) -> None:
        """Make the step `second` wait until the step `first` has finished. No result is passed between them.

        Args:
            first: The step that must finish first, as returned by `add` or `map`.
            second: The step that waits.

        Raises:
            ParamsInvalid: An argument is not a step of this workflow, or an option of `second` is an absolute time.
        """
        step = self._steps[self._index_of(second)]
        _check_options(step.prepared.template, waits=True)
        step.after.add(self._index_of(first))

    def _index_of(self, step: object) -> int:
        if not isinstance(step, FlowStep) or step.flow._steps is not self._steps:
            raise ParamsInvalid(f"{step!r} is not a step of {self!r}: pass a value returned by its add() or map()")
        return step.place

    def _add(
        self,
        task: Task | str,
        args: Sequence[Any],
        kwargs: dict[str, Any],
        each: str,
        retries: int | None,
        run_on: RunOn,
    ) -> FlowStep:
        template = template_for(task, None)
        name = template.task
        if run_on not in get_args(RunOn):
            raise ParamsInvalid(f'task {name}: run_on={run_on!r}: expected "succeeded", "ended" or "failed"')
        if retries is not None:
            retries = OPTIONS.parse_one("retries", retries, f"step {name} of {self!r}")
        if isinstance(task, str) and args:
            raise ParamsInvalid(f"task {name}: a task given by name takes keyword arguments only")
        bound = kwargs if isinstance(task, str) else definition_of(task).bind_and_check(args, kwargs)
        inputs = {key: found for key, value in bound.items() if (found := self._input_of(name, value, run_on))}
        params: Mapping[str, Any] = {key: value for key, value in bound.items() if key not in inputs}
        for key, value in params.items():
            if (nested := find_placeholder(value)) is not None:
                raise ParamsInvalid(
                    f"task {name}: the argument {key} contains {nested!r}, but a placeholder must be a whole argument "
                    "or an element of a flat list of steps: pass it as an argument of its own"
                )
        _check_options(template, waits=bool(inputs) or run_on != "succeeded")
        prepared = prepare(self._hub, template, [params], is_partial=True)
        needs = {index for item in inputs.values() for index in item.indexes}
        self._steps.append(_StepDraft(prepared, inputs, needs, each, run_on, retries))
        return FlowStep(self, len(self._steps) - 1, name)

    def _input_of(self, task: str, value: object, run_on: RunOn) -> _InputDraft | None:
        """Return the source of an argument that is a placeholder, or None if `value` is a plain value."""
        kind: InputKind = "result"
        if isinstance(value, CleanupInput):
            if run_on == "succeeded":
                raise ParamsInvalid(f'task {task}: {value!r} is only for a step with run_on="ended" or run_on="failed"')
            if value.kind == "failures":
                return _InputDraft([], is_list=True, kind="failures")
            kind, value = value.kind, value.step
        found = _steps_in(value)
        if found is None:
            return None
        steps, is_list = found
        foreign_step = next((step for step in steps if step.flow._steps is not self._steps), None)
        if foreign_step is not None:
            raise ParamsInvalid(f"task {task}: {foreign_step!r} belongs to another flow")
        return _InputDraft([step.place for step in steps], is_list, kind)

    # --- enqueue --------------------------------------------------------------------------------------------------

    async def enqueue(self) -> Job[Any]:
        """Enqueue the workflow and wait until the cluster has accepted it. Either all steps are accepted or none is.

        Returns:
            A handle to the job that represents the workflow. The job's result is the result of the step that was added
            last; cleanup steps are ignored for this purpose. If a step fails permanently, the job fails
            with an error that names the step. Steps that do not depend on the failed step still run.

        Raises:
            ParamsInvalid: The workflow is empty, has a dependency cycle, has too many steps, or has an invalid step.
            TaskNotFound: A step uses a task that no node defines.
            ZheroError: Any other error that `Task.enqueue` raises.
        """
        hub = self._default_node()
        return self._labelled(*await submit_or_defer(hub, self._prepare(hub)))

    def enqueue_sync(self) -> Job[Any]:
        """Enqueue the workflow like `enqueue`, from synchronous code in any process like `Task.enqueue_sync`."""
        require_no_event_loop("enqueue_sync()", "use `await flow.enqueue()` here")
        hub = self._any_hub()
        return self._labelled(*submit_or_defer_sync(hub, self._prepare(hub)))

    def enqueue_soon(self) -> Job[Any]:
        """Enqueue the workflow without waiting for the cluster to accept it. Safe to call from any thread.

        Returns:
            A handle to the job that represents the workflow. If the cluster refuses the workflow later, the handle's
            `wait_accepted` raises the error.
        """
        hub = self._default_node()
        return self._labelled(submit_or_defer_soon(hub, self._prepare(hub)))

    def _default_node(self) -> HubBase:
        return self._hub or default_node(repr(self), "flow.on(node).enqueue()", self._first_task())

    def _any_hub(self) -> HubBase:
        return self._hub or any_hub(self._first_task(), None)

    def _first_task(self) -> str:
        return self._steps[0].prepared.template.task if self._steps else WORKFLOW_TASK

    def _labelled(self, job: Job[Any]) -> Job[Any]:
        job.label = f"workflow {self.name!r}"
        return job

    def _result_step_index(self) -> int:
        """Return the index of the step whose result is the result of the workflow."""
        indexes = [index for index, step in enumerate(self._steps) if step.run_on == "succeeded"]
        indexes = indexes or [index for index, step in enumerate(self._steps) if step.run_on == "ended"]
        return indexes[-1] if indexes else len(self._steps) - 1

    def _prepare(self, hub: HubBase) -> Prepared:
        if not self._steps:
            raise ParamsInvalid(f"{self!r} has no steps: add one with flow.add(task, ...)")
        if len(self._steps) > STEPS_MAX_COUNT:
            raise ParamsInvalid(f"{self!r} has {len(self._steps)} steps, but the maximum is {STEPS_MAX_COUNT}")
        if any(step.prepared.template.hub not in (None, hub) for step in self._steps):
            raise ParamsInvalid(
                f"`task.on` cannot apply to a step of {self!r}: use `flow.on` to choose the node or client"
            )
        order = list(self._topological_order())
        number_of = {index: number for number, index in enumerate(order, 1)}
        steps = [_number_step(hub, self._steps[index], number_of[index], number_of) for index in order]
        flow = PreparedFlow(steps, number_of[self._result_step_index()], self._result_ttl_ms)
        return replace(prepare(hub, self._template, [{"flow": self.name}]), flow=flow)

    def _topological_order(self) -> Iterator[int]:
        """Yield the indexes of the steps, so that each step comes after the steps that it depends on.

        Steps that do not depend on one another keep the order in which they were added.

        Raises:
            ParamsInvalid: The dependencies form a cycle.
        """
        needs = [set(item.after) for item in self._steps]
        dependents: dict[int, list[int]] = {}
        for index, dependencies in enumerate(needs):
            for item in dependencies:
                dependents.setdefault(item, []).append(index)
        ready = [index for index, dependencies in enumerate(needs) if not dependencies]
        heapify(ready)
        remaining = set(range(len(needs)))
        while ready:
            index = heappop(ready)
            remaining.remove(index)
            yield index
            for dependent in dependents.get(index, ()):
                needs[dependent].remove(index)
                if not needs[dependent]:
                    heappush(ready, dependent)
        if remaining:
            names = ", ".join(
                [f"{self._steps[index].prepared.template.task} (step {index + 1})" for index in sorted(remaining)[:5]]
            )
            raise ParamsInvalid(f"{self!r}: a dependency cycle blocks these steps: {names}")


def _steps_in(value: object) -> tuple[list[FlowStep], bool] | None:
    """Return the workflow steps that an argument refers to and whether it is a list, or None for a plain value."""
    if isinstance(value, FlowStep):
        return [value], False
    if not isinstance(value, list | tuple):
        return None
    items = cast("Sequence[object]", value)
    steps = [item for item in items if isinstance(item, FlowStep)]
    if steps and len(steps) < len(items):
        raise ParamsInvalid(
            f"{steps[0]!r} is in a list with plain values, but a list argument must hold only workflow steps or only "
            "plain values"
        )
    return (steps, True) if steps else None


def _check_options(template: JobTemplate, *, waits: bool) -> None:
    """Raise `ParamsInvalid` if the task has a job option that this workflow step does not support."""
    task, given = template.task, template.options
    # A step stores its times relative to the end of the steps that it waits for, which is not known yet.
    unsupported = {
        "id: pass the id to `Flow`": given.key is not None,
        "unique: deduplicate the whole workflow with `Flow(name, id=...)`": given.unique is not None,
        "enqueue_on_commit: pass it to `Flow`": given.enqueue_on_commit is not None,
        "extra: remove it, and use a task that is not periodic": given.is_extra,
        "run_at if it waits for others: use `run_in`": waits and given.run_at_ms is not None,
        "expires with a datetime if it waits for others: use a duration": waits and given.expires_at_ms is not None,
    }
    for problem, is_given in unsupported.items():
        if is_given:
            raise ParamsInvalid(f"task {task}: a step of a flow does not support the option {problem}")


def _number_step(
    hub: HubBase, draft: _StepDraft, number: int, number_of: Mapping[int, int]
) -> tuple[StepSpec, Prepared]:
    template = draft.prepared.template
    if template.definition is None:  # The hub may have the task, with its middleware and its return type.
        template = template_for(template.task, hub)._replace(function="", code="")
    # A cleanup step also runs without the results of other steps.
    definition = template.definition if draft.run_on == "succeeded" else None
    hints = {} if definition is None else definition.signature.adapter.hints()
    inputs: list[StepInput] = []
    for name, item in draft.inputs.items():
        hint = hints.get(name)
        needs_value = hint is not None and not item.is_list and refuses_none(*hint)
        needs_items = hint is not None and refuses_none(*hint, as_item=name != draft.each)
        numbers = tuple([number_of[index] for index in item.indexes])
        inputs.append(StepInput(name, numbers, item.is_list, item.kind, needs_value, needs_items))
    step = StepSpec(
        NO_JOB,
        number,
        tuple(sorted([number_of[index] for index in draft.after])),
        tuple(inputs),
        draft.each,
        is_cleanup=draft.run_on != "succeeded",
        retries=draft.retries,
        delay_ms=template.options.delay_ms(channel_of(hub).wall_ms()),
        needs_failure=draft.run_on == "failed",
    )
    return step, Prepared(template, draft.prepared.params)
