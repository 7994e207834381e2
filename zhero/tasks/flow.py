"""Workflows: jobs that need the results of others, enqueued as a whole.

    flow = zhero.Flow("invoice 17")
    pages = flow.add(split, "17.pdf")          # stands for what split returns
    texts = flow.map(read_page, pages)         # one job for each page; stands for the list of what they return
    flow.add(store, texts, retries=3)
    job = await flow.enqueue()

What is passed on is the graph: no names have to match. To checkers `add` returns what the task does, so a param takes
it if it takes that result; at runtime it is a `FlowStep`. A task that returns nothing has no result to pass on, so
there checkers see the `FlowStep`, and its `then`.

Nothing is sent before `enqueue`. The cluster takes all of it or nothing, see `core/dispatch/flows.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from heapq import heapify, heappop, heappush
from typing import Any, Literal, NoReturn, ParamSpec, Self, TypeVar, cast, overload

from ..core.lazy_dataclass import dataclass
from ..core.limits import KEY_MAX_LENGTH, STEPS_MAX_COUNT
from ..core.schema.requests import Enqueue, NewStep
from ..core.schema.values import FLOWS, NO_JOB, Given, Step, keyed_id
from ..errors import ParamsInvalid, TaskInvalid
from . import options
from .function_task import FunctionTask
from .job import NO_OPTIONS, Channel, Job, ask_to_enqueue, encode_params
from .middleware import enqueuing
from .task import Async, Runs, Task, internals, node_for

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
RunOn = Literal["succeeded", "ended"]


class FlowStep:
    """A step of a flow, and in the params of others its result.

    Attributes:
        flow: of which it is.
        place: of all its steps, in the order in which they were added, from 0.
        task: name of its task.
    """

    __slots__ = ("flow", "place", "task")

    def __init__(self, flow: Flow, place: int, task: str) -> None:
        self.flow = flow
        self.place = place
        self.task = task

    def __repr__(self) -> str:
        return f"<step {self.place + 1} of {self.flow!r}: {self.task}>"

    def __iter__(self) -> NoReturn:
        raise TypeError(f"{self!r} has no result yet: `flow.map(task, it)` runs a task for each element")

    def then(self, *steps: Any) -> None:
        """Have these begin only after this one, though they need nothing of it."""
        for step in steps:
            self.flow.then(self, step)


@dataclass(slots=True)
class _Made:
    """A step as it was added. `given`: param -> the steps whose results it is, and whether they are a list."""

    task: str
    found: Task | None
    params: Mapping[str, Any]
    given: dict[str, tuple[list[int], bool]]
    after: set[int]
    each: str
    always: bool
    retries: int | None


class Flow:
    """A workflow.

    Args:
        name: for people.
        id: the application's own name for the job that stands for the flow: the same twice is one flow.
    """

    def __init__(self, name: str, *, id: str | None = None) -> None:
        if not isinstance(name, str) or not name.strip():  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise ParamsInvalid(f"Flow({name!r}): give it a name, which people are shown")
        self.name = name
        self._options = NO_OPTIONS.given(id=id)
        self._steps: list[_Made] = []
        self._hub: Channel | None = None

    def __repr__(self) -> str:
        return f"<Flow {self.name!r}>"

    def on(self, node: Channel) -> Self:
        """The flow, to be enqueued through that node or client."""
        twin = object.__new__(type(self))
        twin.__dict__.update(self.__dict__)
        twin._hub = node
        return twin

    # --- steps ----------------------------------------------------------------------------------------------------

    @overload
    def add(self, task: FunctionTask[Q, P, Any, None], *args: P.args, **kwargs: P.kwargs) -> FlowStep: ...
    @overload
    def add(self, task: FunctionTask[Q, P, Any, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add(
        self, task: FunctionTask[Q, P, Any, R], *args: Any, retries: int, run_on: RunOn = ..., **kwargs: Any
    ) -> R: ...
    @overload
    def add(self, task: FunctionTask[Q, P, Any, R], *args: Any, run_on: RunOn, **kwargs: Any) -> R: ...
    @overload
    def add(self, task: Runs[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add(self, task: Runs[P, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def add(self, task: str, **kwargs: Any) -> Any: ...
    def add(self, task: Any, *args: Any, **kwargs: Any) -> Any:
        """A job, with what it needs of others.

        Args:
            task: or its name. What `Task.options` said holds for the job, but `id`, `run_at` and `unique`.
            args, kwargs: the params, as the function takes them. What `add` and `map` have returned stands for a
                result, also in a list of such.
            retries: how many runs may follow a failed first one, in place of what the task says.
            run_on: "succeeded": it runs when what it needs has succeeded; "ended": whatever has become of that. Where
                something has failed it runs after all else, and is given None for a result that there is not.

        Returns:
            What stands for the result of the job.

        Raises:
            ParamsInvalid: the params do not fit the function, or can't be sent.
        """
        retries, run_on = kwargs.pop("retries", None), kwargs.pop("run_on", "succeeded")
        return self._add(task, args, kwargs, "", retries, run_on)

    @overload
    def map(self, task: FunctionTask[Any, Any, Any, R], items: Any, **kwargs: Any) -> list[R]: ...
    @overload
    def map(self, task: Task | str, *items: Any, **kwargs: Any) -> Any: ...
    def map(self, task: Task | str, *items: Any, retries: int | None = None, **kwargs: Any) -> Any:
        """A job for each element of a result that is a list.

        Args:
            task: or its name.
            items: what stands for the list, or a list of what stands for its elements; each job gets an element as its
                first param. Of a task that is given by its name, name the param: `flow.map("read_page", page=pages)`.
            retries: as that of `add`.
            kwargs: other params, the same for each job.

        Returns:
            What stands for the list of their results, in the order of the elements.

        Raises:
            ParamsInvalid: as `add`.
        """
        name = task if isinstance(task, str) else task.name
        results = {key: value for key, value in kwargs.items() if _results(value)}
        if len(items) == 1 and not isinstance(task, str):
            each = internals(task).first_param()
        elif not items and len(results) == 1:
            (each,) = results
        else:
            raise ParamsInvalid(f"task {name}: flow.map takes one list: its job runs for each element of that")
        if items and not _results(items[0]):
            raise ParamsInvalid(
                f"task {name}: flow.map takes what flow.add has returned; for a list that is there already: "
                f"[flow.add({name}, it) for it in items], which stands for the list of results"
            )
        return self._add(task, items, kwargs, each, retries, "succeeded")

    def then(self, first: Any, second: Any) -> None:
        """Have one step begin only after another one, though it needs nothing of it."""
        self._steps[self._place_of(second)].after.add(self._place_of(first))

    def _place_of(self, step: object) -> int:
        if not isinstance(step, FlowStep) or step.flow._steps is not self._steps:
            raise ParamsInvalid(f"{step!r} is no step of {self!r}: give what its add() or map() has returned")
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
        if not isinstance(task, Task | str):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise TaskInvalid(f"{task!r} is no task: give one, or its name")
        name = task if isinstance(task, str) else task.name
        if run_on not in ("succeeded", "ended"):
            raise ParamsInvalid(f'task {name}: run_on={run_on!r}: "succeeded" or "ended"')
        if retries is not None:
            retries = options.read("retries", retries, f"step {name} of {self!r}")
        if isinstance(task, str):
            if args:
                raise ParamsInvalid(f"task {name}: by its name its params are given by name, too")
            given = {key: found for key, value in kwargs.items() if (found := _results(value))}
            params: Mapping[str, Any] = {key: value for key, value in kwargs.items() if key not in given}
        else:
            bound = internals(task).bound_params(args, kwargs)
            given = {key: found for key, value in bound.items() if (found := _results(value))}
            params = internals(task).sent_params({key: value for key, value in bound.items() if key not in given})
            _check_options(task)
        strange = next((it for steps, _ in given.values() for it in steps if it.flow._steps is not self._steps), None)
        if strange is not None:
            raise ParamsInvalid(f"task {name}: {strange!r} is of another flow")
        places = {key: ([it.place for it in steps], is_list) for key, (steps, is_list) in given.items()}
        needs = {place for steps, _ in places.values() for place in steps}
        known = None if isinstance(task, str) else task
        self._steps.append(_Made(name, known, params, places, needs, each, run_on == "ended", retries))
        return FlowStep(self, len(self._steps) - 1, name)

    # --- enqueue --------------------------------------------------------------------------------------------------

    async def enqueue(self) -> Job[Any]:
        """Hand all of it to the cluster; it is accepted when this returns, as a whole or not at all.

        Returns:
            The job that stands for the flow. Its result is that of the last step that was added, those that run on
            "ended" apart. It fails when a step has failed for good, and names that; others that do not need it go on.

        Raises:
            ParamsInvalid: steps wait for one another, there are too many, or one can't be like that.
            TaskNotFound: nobody has a task of such a name.
            NotBound, QueueFull, NotRunning, NotAccepted: as `Task.enqueue`.
        """
        node = self._hub or node_for(repr(self), "flow.on(node).enqueue()")
        call = self._call(node)
        return self._typed(Job.accepted(node, call, await ask_to_enqueue(node, call)))

    def enqueue_soon(self) -> Job[Any]:
        """The same from any thread, without waiting; `Job.wait_accepted` says how that went."""
        node = self._hub or node_for(repr(self), "flow.on(node).enqueue()")
        call = self._call(node)
        with enqueuing(call, node.around) if node.around else nullcontext():
            return self._typed(Job(node, FLOWS, call.jobs[0][0], node.ask_soon(call), call.key))

    def _typed(self, job: Job[Any]) -> Job[Any]:
        last = self._steps[self._last()]
        if last.found is not None:
            internals(last.found).typed([job])
        load = job.load
        if last.each and load is not None:
            job.load = lambda results: [load(result) for result in results]
        return job

    def _last(self) -> int:
        """The step whose result is that of the flow."""
        places = [place for place, it in enumerate(self._steps) if not it.always]
        return places[-1] if places else len(self._steps) - 1

    def _call(self, node: Channel) -> Enqueue:
        if not self._steps:
            raise ParamsInvalid(f"{self!r} has no steps: flow.add(task, ...) adds one")
        if len(self._steps) > STEPS_MAX_COUNT:
            raise ParamsInvalid(f"{self!r} has {len(self._steps)} steps, {STEPS_MAX_COUNT} are allowed")
        order = list(self._in_order())
        number_of = {place: number for number, place in enumerate(order, 1)}
        key = self._options.key
        flow = node.take_ids(1)[0] if key is None else keyed_id(FLOWS, key)
        return Enqueue(
            FLOWS,
            [(flow, encode_params(node, FLOWS, {"flow": self.name}))],
            keyed=key is not None,
            key=key if key is not None and len(key) <= KEY_MAX_LENGTH else "",
            steps=[_new(node, self._steps[place], number_of[place], number_of) for place in order],
            gives=number_of[self._last()],
        )

    def _in_order(self) -> Iterator[int]:
        """Each step after those that it needs; else as they were added.

        Raises:
            ParamsInvalid: some wait for one another.
        """
        needs = [set(it.after) for it in self._steps]
        needed: dict[int, list[int]] = {}
        for place, before in enumerate(needs):
            for it in before:
                needed.setdefault(it, []).append(place)
        ready = [place for place, before in enumerate(needs) if not before]
        heapify(ready)
        left = set(range(len(needs)))
        while ready:
            place = heappop(ready)
            left.remove(place)
            yield place
            for waiting in needed.get(place, ()):
                needs[waiting].remove(place)
                if not needs[waiting]:
                    heappush(ready, waiting)
        if left:
            names = ", ".join([f"{self._steps[place].task} (step {place + 1})" for place in sorted(left)[:5]])
            raise ParamsInvalid(f"{self!r}: these would wait for one another: {names}")


def _results(value: object) -> tuple[list[FlowStep], bool] | None:
    """The steps whose results a param is, and whether it is a list of them; None: it is a value."""
    if isinstance(value, FlowStep):
        return [value], False
    if not isinstance(value, list | tuple):
        return None
    several = cast("Sequence[object]", value)
    steps = [it for it in several if isinstance(it, FlowStep)]
    if steps and len(steps) < len(several):
        raise ParamsInvalid(f"{steps[0]!r} stands in a list with values: a list is one of results alone, or of values")
    return (steps, True) if steps else None


def _check_options(task: Task) -> None:
    """Raises:
    ParamsInvalid: an option makes no sense for a step.
    """
    given = internals(task).job_options
    said = {"id": given.key, "run_at": given.run_at_ms, "unique": given.unique}
    wrong = next((name for name, value in said.items() if value is not None), None)
    if wrong is not None:
        raise ParamsInvalid(f"task {task.name}: a step of a flow runs when others have ended: leave {wrong} out")


def _new(node: Channel, made: _Made, number: int, number_of: Mapping[int, int]) -> NewStep:
    given = [
        Given(name, tuple([number_of[it] for it in steps]), is_list) for name, (steps, is_list) in made.given.items()
    ]
    its = NO_OPTIONS if made.found is None else internals(made.found).job_options
    step = Step(
        NO_JOB,
        number,
        tuple(sorted([number_of[it] for it in made.after])),
        tuple(given),
        made.each,
        always=made.always,
        retries=made.retries,
        delay_ms=its.run_in_ms or 0,
    )
    data = encode_params(node, made.task, made.params)
    return NewStep(made.task, data, step, its.priority, its.announce, its.function, its.definition)
