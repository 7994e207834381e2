"""The definition of a task: its function and parsed options, from which a node builds the task's handler."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from types import ModuleType
from typing import Any, Literal

from zhero._model.codec.changes import dump_unchanged
from zhero._model.codec.equality import encode_shape, is_same
from zhero._model.codec.function_adapter import scope_of
from zhero._model.codec.secret_types import marks_of
from zhero._model.codec.sensitive import ALL_ARGUMENTS, RESULT, is_secret_name, sensitive_values
from zhero._model.codec.type_forms import signature_of
from zhero._model.codec.values import decode_dict, encode
from zhero._model.cron.expressions import split_zone
from zhero._model.rules.search import Selection
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.definitions import CLAIMS_NAME
from zhero._model.schema.definitions import Definition as Code
from zhero._model.schema.limits import SENSITIVE_MAX_COUNT
from zhero._model.schema.values import TaskSpec
from zhero._model.views.internal_tasks import is_internal_task
from zhero._model.views.redaction import HIDDEN, Redactor
from zhero._runtime.executor.handlers import Handler, TaskSource
from zhero._runtime.executor.step_scope import with_step_scope
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .dependencies import Dependencies, Unavailable
from .failures import retries_timeouts, with_retry_policy
from .function_names import bound_values, function_name, hides_function, identify_code, other_modules
from .functions import is_coroutine_function, is_generator_function, summary_of, wraps_coroutine_function
from .job_context import only_with_context
from .middleware import MiddlewareLike, carried_variables, with_middleware
from .options import Executor, ParsedOptions
from .overrides import overrides_for, with_overrides
from .param_limits import with_param_limits
from .signature import Signature, describe_parameters
from .uncommitted import watch_statements
from .unique import encode_defaults, with_defaults


class TaskDefinition:
    """A task's function, its parameters and its options. A `Task` holds its definition, and shares it with its copies.

    Args:
        function: The function to run, already bound if it is a method.
        declaration: The function or class as it is declared in its module.
        label: How error messages refer to the task.

    Attributes:
        names: The task's name, followed by its earlier names.
        code: The identity of the function and its parameters, by which a job finds a node that can run it.
        bound_values: The plain values of the function's closure or object, as they were when the task was created.

    Raises:
        TaskInvalid: The function cannot be a task, or does not fit the options.
    """

    def __init__(self, options: ParsedOptions, function: Callable[..., Any], declaration: Any, label: str) -> None:
        self.name = options.spec.name
        self.names = (self.name, *options.renamed_from)
        self.description = options.description or summary_of(declaration)
        self.options = options
        self.function = function
        self.declaration = declaration
        try:
            self.signature = self._read_signature(function)
        except ValueError as error:
            raise TaskInvalid(f"{label}: run: {error}") from None
        self.signature.adapter.sensitive = options.spec.sensitive
        self._check_function(label)
        self.mode: Literal["async", "thread", "process"] = self._resolve_executor(options.executor, label)
        self.code = self.signature.add_parameters_to(_identify(options, function, declaration))
        self.bound_values = {} if options.claims_name else bound_values(function)
        # The function of an integration accepts any job, and passes it on to a function with these parameters.
        if (inner := getattr(function, "__zhero_parameters__", None)) is not None:
            self.code = self.code._replace(optional=(*self.code.optional, describe_parameters(inner).word))

    def _read_signature(self, function: Callable[..., Any]) -> Signature:
        return Signature(function)

    @property
    def _dependencies(self) -> Dependencies:
        """The parameters of the function that are declared with FastAPI's `Depends`."""
        return self.signature.dependencies

    @cached_property
    def sensitive(self) -> tuple[str, ...]:
        """The task's marks. They are read on first use, because an annotation may name a later class."""
        return marks_of_task(with_param_limits(self.options.spec, self.signature), self.signature, self.function)

    @cached_property
    def _shape(self) -> bytes:
        return encode_shape(self.signature.adapter, self.signature.takes_dict)

    @property
    def spec(self) -> TaskSpec:
        """The task's name, schedule, limits and other options that this node sends to the other cluster members."""
        spec = replace(with_param_limits(self.options.spec, self.signature), shape=self._shape)
        if self.sensitive != spec.sensitive:
            spec = replace(spec, sensitive=self.sensitive)
        return spec if spec.unique is None else replace(spec, unique=with_defaults(spec.unique, self.signature))

    @cached_property
    def is_standalone(self) -> bool:
        """Whether the task matters to a node only once it has a job: it has no schedule, limit or earlier name."""
        spec = self.spec
        return not (spec.is_periodic or spec.limits or self.options.renamed_from)

    @property
    def is_async(self) -> bool:
        return is_coroutine_function(self.function)

    def with_function(self, function: Callable[..., Any]) -> TaskDefinition:
        """Return a copy for the same method, bound to another object."""
        clone = object.__new__(TaskDefinition)
        clone.__dict__.update(self.__dict__, function=function)
        clone.bound_values = {} if self.options.claims_name else bound_values(function)
        return clone

    def differing_values(self, other: TaskDefinition) -> list[str]:
        """Return the names of the `bound_values` in which two closures of one `def`, or two objects, differ."""
        mine, theirs = (getattr(inspect.unwrap(item.function), "__code__", None) for item in (self, other))
        is_one_def = mine is theirs and self.code.function == other.code.function  # A reload creates new code objects.
        if self.function == other.function or not is_one_def:
            return []
        return [name for name, value in self.bound_values.items() if other.bound_values.get(name, value) != value]

    def is_same(self, other: TaskDefinition) -> bool:
        """Return whether both define the same task. Each access to a decorated method creates a definition."""
        return self.options is other.options and self.function == other.function

    # --- arguments ----------------------------------------------------------------------------------------------------

    def bind(self, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by parameter name, or raise `ParamsInvalid`. `dump` checks the names."""
        return self.signature.bind(self.name, args, kwargs)

    def bind_and_check(self, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Like `bind`, but also check the names, for a call that has placeholders and so cannot be dumped whole."""
        params = self.bind(args, kwargs)
        self._check(params)
        return params

    def _check(self, params: Mapping[str, Any]) -> None:
        if (dependencies := self._dependencies).names:
            try:
                dependencies.check_arguments(params)
                dependencies.plan({}, overrides_for(None))
            except Unavailable as error:
                raise ParamsInvalid(f"task {self.name}: {error}") from None
        self.signature.check(self.name, params)

    def dump(self, params: Mapping[str, Any], *, is_partial: bool = False, is_sent: bool = True) -> dict[str, Any]:
        """Check arguments against the function, and convert their values to types that can be serialized.

        Args:
            is_partial: Whether these are only some of a job's arguments, whose names the caller has checked.
            is_sent: Whether the returned data replaces the arguments, so that it must not lose a part of them.

        Raises:
            ParamsInvalid: The arguments do not match the function, or would not arrive unchanged.
        """
        if not is_partial:
            self._check(params)
        adapter = self.signature.adapter
        if adapter.is_plain:
            return {**params}
        try:
            if is_sent:
                return dump_unchanged(adapter.dump_params, self.name, {**params})
            return adapter.dump_params(self.name, {**params})
        except ParamsInvalid as error:  # A model's own validation may put a value into its message.
            raise ParamsInvalid(Redactor(params, self.sensitive).redact(str(error))) from None

    def select(self, where: Mapping[str, Any], shown: str = "", texts: Mapping[str, str] | None = None) -> Selection:
        """Convert the values of a filter to their annotated types. A value that does not fit stays as it was given.

        Args:
            shown: The name of the operation, if it must refuse sensitive arguments.
            texts: The unparsed form of the values that came from the command line.

        Raises:
            ParamsInvalid: An argument is unknown or is marked as sensitive, or no enqueue call would accept its value.
        """
        if unknown := self.signature.describe_unknown([*where]):
            raise ParamsInvalid(f"task {self.name}: {unknown}")
        if shown:
            self._refuse([name for name in where if sensitive_values({name: where[name]}, self.sensitive)], shown)
        values, problem = dict(where), ""
        for name, value in where.items():
            try:
                values[name] = self.signature.read_filter(self.name, name, value, (texts or {}).get(name))
            except ParamsInvalid as error:
                problem = problem or str(error)
        encoded = encode(self.dump(values, is_partial=True, is_sent=False), "params")
        wanted, defaults = decode_dict(encoded) or {}, decode_dict(encode_defaults(self.signature, where)) or {}
        names = [name for name in wanted if name in defaults and is_same(defaults[name], wanted[name])]
        return Selection(self.name, encoded, tuple(names), problem)

    def refuse_sensitive(self, params: Mapping[str, Any], shown: str) -> None:
        """Raise `ParamsInvalid` if the option `sensitive` names an argument. `shown` is where it would be shown."""
        self._refuse([name for name in params if name in self.options.spec.sensitive], shown)

    def _refuse(self, sensitive: list[str], shown: str) -> None:
        if sensitive:
            raise ParamsInvalid(
                f"task {self.name}: {sensitive[0]} is sensitive, but the arguments of {shown} are visible to "
                "operators: remove that argument"
            )

    def described_params(self) -> dict[str, tuple[str, str | None]]:
        """Return the annotation and the default value of each parameter as text, for display.

        The default is None for a required parameter.
        """
        hidden = self.sensitive
        injected = self.signature.dependencies.names
        described = [item for item in self.signature.adapter.describe_params().items() if item[0] not in injected]
        return {name: (hint, HIDDEN if default and name in hidden else default) for name, (hint, default) in described}

    def complete_rule(self, rule: UniqueRule, is_extra: bool) -> UniqueRule:
        """Check the job option `unique` against the function, and add the default values of its parameters.

        Raises:
            ParamsInvalid: The rule does not fit this task.
        """
        if unknown := self.signature.describe_unknown(rule.by):
            raise ParamsInvalid(f"task {self.name}: unique: {unknown}")
        if self.options.spec.is_periodic and not is_extra:
            raise ParamsInvalid(
                f"task {self.name}: a periodic task already has only one pending run, so it needs no deduplication: "
                "remove `unique`, or pass `extra=True` with it for a job outside the schedule"
            )
        return with_defaults(rule, self.signature)

    def result_loader(self) -> Callable[[Any], Any] | None:
        """Return the function that converts a decoded result to the return type, or None if none is needed."""
        adapter = self.signature.adapter
        return None if adapter.is_result_plain else adapter.result_loader()

    # --- running ------------------------------------------------------------------------------------------------------

    def call(self, params: dict[str, Any], api: Any) -> Any:
        """Call the function with decoded arguments, without middleware. A parameter named `api` receives the node."""
        return self.signature.make_caller(self.function, api)(params)

    def runner(self, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Callable[[dict[str, Any]], Any]:
        """Return the function that runs a job, inside the node's `middleware`, the task's own and its retry policy."""
        watch_statements()
        run = with_step_scope(self.signature.make_runner(self.function, api), self._encode_continuation)
        middleware = (*middleware, *self.options.middleware)
        run = with_retry_policy(with_middleware(run, middleware), self.options)
        return run if is_internal_task(self.name) else only_with_context(run, middleware)

    def stub(self, value: object) -> Callable[[dict[str, Any]], Any]:
        """Return a function that replaces `runner` in a test, and gives each job the result `value`.

        Raises:
            ParamsInvalid: No job of the task could return the value.
        """
        result = self.signature.adapter.dump_result(value)
        encode(result, "result")
        return lambda params: result

    def _encode_continuation(self, arguments: dict[str, Any]) -> tuple[bytes, str]:
        """Implements `ArgumentEncoder`."""
        spec = self.options.spec
        if spec.once or spec.scope == "all":
            kind = "an at-most-once task, whose run must never repeat," if spec.once else "a broadcast"
            raise TaskInvalid(f"task {self.name}: {kind} cannot raise Continue: enqueue a separate job for the loop")
        params = encode(self.dump(arguments), "params")
        return params, self.code.called_with(params).text

    def handler(self, task: object, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Handler:
        """Build the `Handler` with which an executor runs the jobs.

        Args:
            task: The `Task` that holds this definition, which a child process imports.
            api: The node.
            middleware: The node's middleware. It is not applied in child processes.
        """
        options, run = self.options, self.runner(api, middleware)
        spec = self.spec
        return Handler(
            self.name,
            self.mode,
            run,
            options.timeout_ms,
            options.retries,
            options.backoff,
            self._source(task) if self.mode == "process" else None,
            spec.sensitive,
            split_zone(spec.cron)[1],
            retries_timeouts=retries_timeouts(options),
            is_exclusive=bool(spec.limits or spec.unique),
            child=options.child,
            carried_variables=carried_variables((*middleware, *options.middleware)),
            adapt_source=partial(self._with_overrides, api) if self._dependencies.names else None,
        )

    def _with_overrides(self, node: object, source: TaskSource) -> TaskSource:
        """Return the source for the next job in a child process, with the current overrides of its dependencies."""
        return with_overrides(source, self._dependencies.overridden(overrides_for(node)))

    def _source(self, task: object) -> TaskSource:
        """Return the module name and attribute name that a child process uses to import this task."""
        module = sys.modules.get(self.declaration.__module__)
        path = getattr(module, "__file__", None)
        if self.options.factory:
            return TaskSource(self.declaration.__module__, path, "", self.name, self.options.factory)
        attribute = self._name_in_module(task, module)
        if attribute is None:
            self._check_unnamed_task()
        return TaskSource(self.declaration.__module__, path, attribute or self.declaration.__qualname__, self.name)

    @property
    def _is_bound_method(self) -> bool:
        return inspect.ismethod(self.function) and not isinstance(self.declaration, type)

    def _name_in_module(self, task: object, module: ModuleType | None) -> str | None:
        """Return the name to which the module of the declaration assigns the task, or None if it has no such name."""
        if module is None:
            return None
        original = getattr(task, "_original", None) or task  # The node may have a copy from `options`.
        for name, value in list(vars(module).items()):
            if value is task or value is original:
                return name
        qualified_name: str = self.declaration.__qualname__
        previous = getattr(getattr(module, qualified_name, None), "__zhero__", None)
        # If the task is being redefined, the module will bind this name to it next.
        is_redefined = previous is not None and previous.definition.declaration is not self.declaration
        return qualified_name if is_redefined and not self._is_bound_method else None

    def _check_unnamed_task(self) -> None:
        """Raise `TaskInvalid` unless a child process can run the task by importing only its class or plain function."""
        if isinstance(self.declaration, type):
            return
        label = f"task {self.name}: executor='process'"
        if self._is_bound_method:
            raise TaskInvalid(
                f"{label}: a child process cannot import a bound method: assign the task at the top level of "
                f"{self.declaration.__module__}, as in `{self.name} = obj.{self.declaration.__name__}`"
            )
        cause = (
            f"{label}: this task is not assigned to a module-level name, so a child process can import only the plain "
            "function"
        )
        if self.signature.takes_dict:
            raise TaskInvalid(
                f"{cause}, and would not pass the arguments as one `params` dict; decorate the function with "
                "@zhero.task, or give it named parameters"
            )
        if self.options.retry_on or self.options.discard_on or self.options.middleware or self._dependencies.names:
            raise TaskInvalid(
                f"{cause}, and would ignore `retry_on`, `discard_on`, `middleware` and dependencies; decorate the "
                "function with @zhero.task"
            )

    # --- validation ---------------------------------------------------------------------------------------------------

    def _check_function(self, label: str) -> None:
        spec, signature = self.options.spec, self.signature
        if is_generator_function(self.function):
            raise TaskInvalid(f"{label}: run: a generator cannot be a task; return a list instead of yielding")
        if not self.options.claims_name and hides_function(self.declaration):
            raise TaskInvalid(
                f"{label}: {self.declaration.__qualname__} hides the function that it wraps, so its jobs could run "
                "another one: add `@functools.wraps` to that decorator, or give the task a `name`"
            )
        if unknown := signature.describe_unknown(spec.sensitive):
            raise TaskInvalid(f"{label}: sensitive={spec.sensitive!r}: {unknown}")
        if spec.unique is not None and (unknown := signature.describe_unknown(spec.unique.by)):
            raise TaskInvalid(f"{label}: unique: {unknown}")
        with_param_limits(spec, signature, is_final=False)
        try:
            self._dependencies.check_declarations()
        except Unavailable as error:
            raise TaskInvalid(f"{label}: {error}") from None
        if spec.is_periodic:
            try:
                signature.check(spec.name, {})
            except ParamsInvalid as error:
                raise TaskInvalid(
                    f"{error}, so every scheduled run would fail: give the parameter a default, or schedule the task "
                    "with `node.plan`, which passes arguments"
                ) from None
        if spec.result_ttl_ms and (unsendable_type := signature.adapter.unserializable_result_type()):
            raise TaskInvalid(
                f"{label}: return type {unsendable_type} cannot be encoded, so the jobs would have no result: return "
                "plain data, such as a dict, or set result_ttl=0 if nothing reads the result"
            )

    def _resolve_executor(self, executor: Executor, label: str) -> Literal["async", "thread", "process"]:
        label = f"{label}: executor={executor!r}"
        if executor == "auto":
            return "async" if self.is_async else "thread"
        if executor == "async" and not wraps_coroutine_function(self.function):
            raise TaskInvalid(
                f"{label}: a plain function would block the event loop; use executor='thread', or write `async def`"
            )
        if executor == "thread" and self.is_async:
            raise TaskInvalid(
                f"{label}: a coroutine function cannot run in a thread; use executor='async' or 'process', or write "
                "`def`"
            )
        if executor == "process":
            if self.signature.takes_api:
                raise TaskInvalid(
                    f"{label}: the function cannot take the parameter `api` (the node), because a child process has "
                    "no node; remove `api`, or use another executor"
                )
            is_local = "<" in getattr(self.declaration, "__qualname__", "<") or inspect.ismethod(self.declaration)
            if is_local and not self.options.factory:
                raise TaskInvalid(
                    f"{label}: a child process must import the task but cannot; define the task's function at the top "
                    "level of a module"
                )
        return executor


def _identify(options: ParsedOptions, function: Callable[..., Any], declaration: Any) -> Code:
    """Return what other processes compare to recognize a task's code."""
    name = function_name(declaration)
    # A built-in task is identified by its name alone, so that its stored jobs outlast a change of zhero's own modules.
    if name.startswith(("zhero.", "zhero:")):
        return Code(file=CLAIMS_NAME, version=options.spec.version)
    file, digest = identify_code(function)
    file = CLAIMS_NAME if options.claims_name else file
    return Code(name, file, digest, options.spec.version, other_modules=other_modules(declaration))


# --- marks ------------------------------------------------------------------------------------------------------------


def marks_of_task(spec: TaskSpec, signature: Signature, function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names of the parameters and fields whose values are redacted. The declared ones come first."""
    adapter = signature.adapter
    by_parameter = {
        name: marks_of(name, *hint, spec.sensitive)
        for name, hint in adapter.hints().items()
        if name not in signature.dependencies.names
    }
    marks = marks_of(RESULT, signature_of(function).return_annotation, scope_of(function), spec.sensitive)
    marks.update(*by_parameter.values())
    if signature.takes_dict:
        marks |= marks_of(ALL_ARGUMENTS, *adapter.dict_hint(), spec.sensitive)
    elif adapter.kwargs_name in marks:  # These arguments are stored under the names that the caller has chosen.
        marks.add(ALL_ARGUMENTS)
    for limit in spec.limits:
        # The engine does not look into the key of a limit. It hides the key only if its whole parameter has a mark.
        name, *path = limit.by.split(".")
        is_named = any(part in marks or is_secret_name(part) for part in (name, *path))
        if name and (is_named or ALL_ARGUMENTS in marks or (by_parameter.get(name) and not path)):
            marks.add(name)
    implied = sorted(marks.difference(spec.sensitive))
    if len(spec.sensitive) + len(implied) > SENSITIVE_MAX_COUNT:
        return (ALL_ARGUMENTS, RESULT, *spec.sensitive, *implied)[:SENSITIVE_MAX_COUNT]
    return (*spec.sensitive, *implied)
