"""The *template* of a job, which is everything that an enqueue needs except the arguments.

A `Task` holds a template, and `Task.options` and `Task.on` return a task with a changed copy of it. For a task that is
given by name, `template_for` creates one.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from zhero._model.schema.call_shapes import CallShape
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.limits import Limits
from zhero._runtime.channel import Channel
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .definition import TaskDefinition
from .job_options import NO_OPTIONS, JobOptions
from .middleware import Middleware, enqueue_middleware


class HubBase(ABC):
    """The part of a node or a client that an enqueue uses. `Hub` adds the public operations.

    Attributes:
        _payload_max_bytes: The maximum size of one job's encoded arguments.
        _enqueue_middleware: The middleware that wraps every enqueue call of this node or client.
        _is_backend: Whether Django's backend has created this node, rather than the application.
        _is_test_node: Whether this is a `TestNode`.
        _adopted: The nodes whose tasks a `TestNode` has taken over.
    """

    _is_backend = _is_test_node = False
    _adopted: Sequence[HubBase] = ()
    _payload_max_bytes: int = Limits().payload_max_bytes
    _enqueue_middleware: tuple[Middleware, ...] = ()

    @property
    @abstractmethod
    def _channel(self) -> Channel: ...

    def _find_task(self, name: str) -> TaskBase | None:
        return None

    def _task_names(self) -> list[str]:
        return []

    async def _invoke(self, template: JobTemplate, params: Mapping[str, Any]) -> Any:
        """Run a child of the current job, and return its result. Only a hub that runs jobs can do that."""
        raise NotImplementedError

    async def _submit_once(self, prepared: Any) -> list[Any]:
        """Enqueue jobs for the code of the current job, which does not repeat the call if it has a step record."""
        raise NotImplementedError

    def _defer(self, prepared: Any) -> list[Any]:
        """Let jobs follow the commit of the calling thread's Django transaction, and return their handles.

        Return an empty list if they must be enqueued at once.
        """
        raise NotImplementedError

    def _runs_on(self, loop: object) -> bool:
        return self._channel.loop is loop

    def _check_way(self) -> None:  # noqa: B027  # only a producer can lack both a node and an inbox
        """Raise `NotReached` if a job whose caller reads no reply would have nowhere to go."""

    def _for_call(self, name: str, positional_count: int, keywords: Iterable[object]) -> Any:
        """Return the task `name` for a job that needs a function which accepts such a call (see `call_shapes.py`)."""
        task, template = TaskBase(), template_for(name, self)
        shape = CallShape(positional_count, tuple(map(str, keywords)))
        code = parse_definition(template.code)._replace(required=(shape.word,), optional=(), has_signature=True)
        task.__zhero__ = template._replace(code=code._replace(takes_any=False).text)
        return task


class TaskBase:
    """The part of a task that an enqueue uses. `Task` adds the public operations."""

    # This is a task's only state. With its name, it cannot conflict with an attribute of an application's subclass.
    __zhero__: JobTemplate


class JobTemplate(NamedTuple):
    """The task and the options of jobs that have no arguments yet.

    Attributes:
        definition: None if this process has only the task's name. The node that receives the job then checks it.
        function, code: The function that must run the jobs, as in `Enqueue`. Empty if any function of the task may.
        middleware: The task's middleware that wraps each enqueue call.
        hub: The node or client that `Task.on` has chosen.
    """

    task: str
    definition: TaskDefinition | None = None
    function: str = ""
    code: str = ""
    middleware: tuple[Middleware, ...] = ()
    options: JobOptions = NO_OPTIONS
    hub: HubBase | None = None

    @classmethod
    def of(cls, definition: TaskDefinition) -> JobTemplate:
        code, middleware = definition.code, enqueue_middleware(definition.options.middleware)
        return cls(definition.name, definition, code.function, code.text, middleware)

    def with_options(self, given: Mapping[str, object]) -> JobTemplate:
        """Return a copy with the given `JobKeywords`, or raise `ParamsInvalid`."""
        if not given:
            return self
        options, definition = self.options.updated(given), self.definition
        if definition is not None and options.queue and definition.options.spec.scope == "all":
            raise ParamsInvalid(
                f"task {self.task} runs on every node, whichever queues the node serves: remove `queue`"
            )
        if definition is not None and options.unique is not None and ("unique" in given or "extra" in given):
            options = options._replace(unique=definition.complete_rule(options.unique, options.is_extra))
        return JobTemplate(self.task, definition, self.function, self.code, self.middleware, options, self.hub)


def template_for(task: object, hub: HubBase | None) -> JobTemplate:
    """Return the template of a task, or of the task that `hub` has under this name.

    Raises:
        TaskInvalid: `task` is neither a task nor a name.
    """
    if isinstance(task, TaskBase):
        return task.__zhero__
    if not isinstance(task, str):
        wanted = "an instance of the class" if isinstance(task, type) else "a task"
        raise TaskInvalid(f"{task!r} is not a task: pass {wanted} or its name")
    found = None if hub is None else hub._find_task(task)  # pyright: ignore[reportPrivateUsage]
    return JobTemplate(task) if found is None else template_by_name(found)


def template_by_name(task: TaskBase) -> JobTemplate:
    """Return the template of a task that was found by its name."""
    # The node may have been given a copy from `Task.options`, but a name refers to the task itself.
    template = task.__zhero__
    return template if template.options is NO_OPTIONS else template._replace(options=NO_OPTIONS)


def definition_of(task: TaskBase) -> TaskDefinition:
    definition = task.__zhero__.definition
    assert definition is not None
    return definition
