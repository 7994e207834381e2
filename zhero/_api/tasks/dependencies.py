"""FastAPI's `Depends` in the parameters of a task: which calls produce their values, and in which order.

FastAPI has no public way to solve dependencies without a request, so this module reads the declarations itself. It
never imports FastAPI: a program that has not imported FastAPI has no dependencies. `injection.py` makes the calls.
"""

import builtins
import inspect
import sys
from annotationlib import Format
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from inspect import Parameter
from typing import Annotated, Any, ForwardRef, NamedTuple, cast, get_args, get_origin

from zhero._model.codec.annotations import aliased_type
from zhero._system.concurrency.loaded_modules import loaded_module
from zhero._system.integrations import require_version

from .functions import VARIADIC, AnyFunction

Overrides = Mapping[Any, AnyFunction]
"""The replacements of dependencies, by the original function or by `Call.path`."""

_REQUEST_REMEDY = (
    "but a job has no request: pass the value as an argument of the task, or use a dependency that does not need it"
)
_BACKGROUND_REFUSAL = (
    "is a `BackgroundTasks`, which exists only in a request: enqueue the job directly, with `task.enqueue(...)` or "
    "`task.enqueue_sync(...)`"
)


class Unavailable(Exception):
    """A job cannot get the value of a dependency. The message has the reason and the remedy."""


class Call(NamedTuple):
    """One call of a dependency.

    Attributes:
        path: The names of the parameters that lead from the task to the dependency, such as "db.settings".
        inputs: The arguments that are values of earlier calls, as positions in `Plan.calls`.
        constants: The other arguments.
        ends_early: Whether the declaration has `scope="function"`, so that its cleanup precedes the others.
    """

    path: str
    function: AnyFunction
    inputs: dict[str, int]
    constants: dict[str, Any]
    ends_early: bool
    is_override: bool


class Plan(NamedTuple):
    """The calls for one job, in order, and the position of the call that gives each parameter of the task its value."""

    calls: list[Call]
    outputs: dict[str, int]


class _Declaration(NamedTuple):
    """A parameter of a task or of a dependency.

    Attributes:
        hint: The annotated type, without `Annotated`.
        depends: FastAPI's `Depends` or `Security` object, or None.
        field: FastAPI's `Query`, `Header` or similar object, or None.
        default: The default value, or `Parameter.empty` if there is none or it is one of these objects.
    """

    hint: Any
    depends: Any
    field: Any
    default: Any


class Dependencies:
    """The parameters of a task's function that are declared with `Depends`.

    Args:
        takes_dict: Whether the job's arguments are the keys of one dict, and so can have any name.

    Attributes:
        names: The names of these parameters.
    """

    def __init__(self, function: AnyFunction, parameters: Iterable[Parameter], takes_dict: bool = False) -> None:
        self._takes_dict = takes_dict
        self._function = function
        is_possible = loaded_module("fastapi") is not None
        self._parameters = {
            item.name: item for item in parameters if is_possible and _read(item, function).depends is not None
        }
        if self._parameters:
            require_version("fastapi")
        self._declarations: dict[str, _Declaration] = {}
        self.names = self._parameters.keys()

    def plan(self, given: Mapping[str, Any], overrides: Overrides) -> Plan:
        """Return the calls for a job with the arguments `given`.

        Raises:
            Unavailable: A dependency needs a request, or its declaration cannot be read.
        """
        planner, outputs = _Planner(overrides), dict[str, int]()
        for name in self.names:
            if name in given and not self._takes_dict:
                continue  # The job was stored by code that has accepted this argument, so it keeps its value.
            outputs[name] = planner.add(name, self._declaration(name))
        return Plan(planner.calls, outputs)

    def overridden(self, overrides: Overrides) -> dict[str, AnyFunction]:
        """Return the overrides that a job can use, by `Call.path`."""
        planner = _Planner(overrides)
        for name in self.names:
            with suppress(Unavailable):  # The job reports this.
                planner.add(name, self._declaration(name))
        return {call.path: call.function for call in planner.calls if call.is_override}

    def check_declarations(self) -> None:
        """Raise `Unavailable` for a declaration that no job can honour."""
        for name, parameter in self._parameters.items():
            with suppress(_Undefined):  # The module may define the name below the task.
                _Planner({}).add(name, _read(parameter, self._function))

    def check_arguments(self, given: Mapping[str, Any]) -> None:
        """Raise `Unavailable` if a call has an argument for a dependency."""
        if not self._takes_dict and (name := next((name for name in self.names if name in given), None)):
            raise Unavailable(
                f"{name!r} is a dependency, and takes no argument: pass the arguments after it by keyword, or remove "
                "`Depends`"
            )

    def _declaration(self, name: str) -> _Declaration:
        # Read the annotation again at its first use, because it may refer to names that are defined below the task.
        if name not in self._declarations:
            self._declarations[name] = _read(self._parameters[name], self._function)
        return self._declarations[name]


class _Undefined(Unavailable):
    """An annotation has a name that its module does not define."""


class _Planner:
    """A depth-first walk through dependencies, which reuses values as FastAPI does within one request."""

    def __init__(self, overrides: Overrides) -> None:
        self.calls: list[Call] = []
        self._overrides = overrides
        self._cached: dict[tuple[object, bool, frozenset[str] | None], int] = {}
        self._scoped: set[int] = set()  # the calls whose values can depend on the scopes of `Security`

    def add(
        self, path: str, declaration: _Declaration, callers: tuple[object, ...] = (), scopes: tuple[str, ...] = ()
    ) -> int:
        """Add the calls that produce the value of a parameter, and return the position of the last one."""
        depends = declaration.depends
        original = declaration.hint if depends.dependency is None else depends.dependency
        _check(path, original, callers)
        # The options of `Depends` differ between the versions of FastAPI, and only `Security` has `scopes`.
        lifetime, own_scopes = getattr(depends, "scope", None), getattr(depends, "scopes", None) or ()
        ends_early, scopes = lifetime == "function", tuple(dict.fromkeys((*scopes, *own_scopes)))
        plain_key, scoped_key = (original, ends_early, None), (original, ends_early, frozenset(scopes))
        for key in (scoped_key,) if own_scopes else (plain_key, scoped_key):
            if depends.use_cache and key in self._cached:
                return self._cached[key]
        function = self._overrides.get(path, self._overrides.get(original, original))
        is_override = function is not original
        function = getattr(function, "__zhero_in_job__", function)
        if getattr(function, "__zhero_is_background__", None) is True:
            raise Unavailable(f"the dependency {path} {_BACKGROUND_REFUSAL}")
        if lifetime == "lifespan" and not is_override:
            raise Unavailable(
                f"the dependency {path} has scope='lifespan', and FastAPI gives its value only to requests: open the "
                "resource in the lifespan that you pass as `around=`, and return it from an ordinary dependency"
            )
        if getattr(depends, "max_concurrency", None) is not None:
            raise Unavailable(
                f"the dependency {path} has max_concurrency, which limits only requests: declare it without that "
                "option, and limit the jobs with a `zhero.Limit`"
            )
        inputs, constants = dict[str, int](), dict[str, Any]()
        scopes_type, uses_scopes = loaded_module("fastapi.security").SecurityScopes, bool(own_scopes)
        for name, inner in _declarations_of(function).items():
            if inner.depends is not None:
                inputs[name] = self.add(f"{path}.{name}", inner, (*callers, original), scopes)
                uses_scopes |= inputs[name] in self._scoped
            elif isinstance(inner.hint, type) and issubclass(inner.hint, scopes_type):
                constants[name], uses_scopes = scopes_type([*scopes]), True
            elif (default := _default_of(inner, f"the dependency {path} ({_name_of(function)})", name)) is not _OMIT:
                constants[name] = default
        position = len(self.calls)
        self.calls.append(Call(path, function, inputs, constants, ends_early, is_override))
        self._cached.setdefault(scoped_key if uses_scopes else plain_key, position)
        if uses_scopes:
            self._scoped.add(position)
        return position


_OMIT = object()


def _check(path: str, dependency: object, callers: tuple[object, ...]) -> None:
    if isinstance(dependency, _Missing):
        raise _Undefined(
            f"the annotation of the dependency {path} uses the name {dependency.__name__}, which is not defined at the "
            "top level of its module: define or import it there, or write `= Depends(...)` as the default value"
        )
    if dependency is Parameter.empty or not callable(dependency):
        raise Unavailable(f"the dependency {path} has nothing to call: pass a function or a class to `Depends`")
    if type(dependency).__hash__ is None:
        raise Unavailable(f"the dependency {path} is not hashable, which FastAPI requires too: pass a function")
    if dependency in callers:
        raise Unavailable(f"the dependency {path} depends on itself: remove one `Depends` of the cycle")


def _default_of(declaration: _Declaration, subject: str, name: str) -> Any:
    """Return the argument for a parameter that FastAPI takes from the request, or `_OMIT` if it needs none."""
    fastapi, field = loaded_module("fastapi"), declaration.field
    if isinstance(declaration.hint, type) and issubclass(declaration.hint, fastapi.BackgroundTasks):
        raise Unavailable(f"the parameter {name} of {subject} {_BACKGROUND_REFUSAL}")
    of_request = (fastapi.requests.HTTPConnection, fastapi.Response)
    is_request = isinstance(declaration.hint, type) and issubclass(declaration.hint, of_request)
    # A missing header or cookie would mean something, such as an anonymous user, so its default value is not safe.
    if not is_request and (field is None or isinstance(field, type(fastapi.Query()))):
        if declaration.default is not Parameter.empty:
            return _OMIT
        if field is not None and not field.is_required():
            return field.get_default(call_default_factory=True)
        if field is not None and (validate := getattr(cast("object", declaration.hint), "model_validate", None)):
            with suppress(ValueError):  # The model needs a query parameter.
                return validate({})
    if isinstance(declaration.hint, _Missing) and field is None:
        raise _Undefined(
            f"{subject} has the parameter {name}, whose annotation {declaration.hint.__name__} is not defined at the "
            "top level of its module: define or import it there"
        )
    raise Unavailable(f"{subject} takes {name} from the request, {_REQUEST_REMEDY}")


def _name_of(function: object) -> str:
    return getattr(function, "__qualname__", type(function).__qualname__)


# --- reading declarations ---------------------------------------------------------------------------------------------


def _declarations_of(dependency: AnyFunction) -> dict[str, _Declaration]:
    """Return the parameters of a dependency."""
    found = _cached_declarations(dependency)
    used = [item.hint if item.depends is None else item.depends.dependency or item.hint for item in found.values()]
    # The module may have defined a missing name since the parameters were read.
    return _read_all(dependency) if any(isinstance(item, _Missing) for item in used) else found


def _read_all(dependency: AnyFunction) -> dict[str, _Declaration]:
    try:  # An annotation may have a name that is imported only for type checkers.
        parameters = [*inspect.signature(dependency, annotation_format=Format.FORWARDREF).parameters.values()]
    except ValueError:  # Some built-in classes, such as `dict`, have no signature.
        parameters = []
    return {item.name: _read(item, dependency) for item in parameters if item.kind not in VARIADIC}


_cached_declarations = lru_cache(maxsize=1_000)(_read_all)


@lru_cache(maxsize=1)
def _marker_types() -> tuple[type, tuple[type, ...]]:
    """Return the class of `Depends` objects, and the classes of the objects that name a part of the request."""
    fastapi = loaded_module("fastapi")
    parts = (fastapi.Query, fastapi.Path, fastapi.Header, fastapi.Cookie, fastapi.Body, fastapi.Form, fastapi.File)
    depends, *fields = [cast("object", create()) for create in (fastapi.Depends, *parts)]
    return type(depends), tuple([type(field) for field in fields])


def _read(parameter: Parameter, function: AnyFunction) -> _Declaration:
    depends_type, field_types = _marker_types()
    hint, metadata = _split(parameter.annotation, function)
    default: Any = parameter.default
    markers: list[Any] = [*metadata, default]
    declared: list[Any] = [item for item in markers if isinstance(item, depends_type)]
    # In `db: SessionDep = Depends()`, the default value only tells type checkers that callers pass no argument.
    depends = next((item for item in reversed(declared) if item.dependency is not None), next(iter(declared), None))
    field = next((item for item in reversed(markers) if isinstance(item, field_types)), None)
    is_marker = default is ... or isinstance(default, (depends_type, *field_types))
    return _Declaration(hint, depends, field, Parameter.empty if is_marker else default)


def _split(annotation: Any, function: AnyFunction) -> tuple[Any, list[Any]]:
    """Evaluate an annotation, and return its type and the metadata of all `Annotated` forms and aliases around it."""
    metadata: list[Any] = []
    seen: list[object] = []
    while not any(annotation is item for item in seen):  # An alias or a string can refer to itself.
        seen.append(annotation)
        if isinstance(annotation, str | ForwardRef):
            annotation = _evaluate(annotation, function)
        elif get_origin(annotation) is Annotated:
            annotation, *inner = get_args(annotation)
            metadata = [*inner, *metadata]
        elif (aliased := aliased_type(get_origin(annotation) or annotation)) is not None:
            annotation = aliased
    return annotation, metadata


def _evaluate(annotation: str | ForwardRef, function: AnyFunction) -> Any:
    text = annotation if isinstance(annotation, str) else annotation.__forward_arg__
    try:
        return eval(text, {}, _Names(_globals_of(function)))
    except Exception:  # The annotation is valid only for type checkers.
        return _Missing(text, (), {})


def _globals_of(function: Any) -> Mapping[str, Any]:
    while isinstance(function := inspect.unwrap(function), partial):
        function = cast("Any", function).func
    # The constructor of a class, or the `__call__` method of an object, can be inherited from another module.
    method: Any = function if inspect.isroutine(function) else function.__call__
    method = cast("Any", function).__init__ if isinstance(function, type) else method
    module = sys.modules.get(getattr(function, "__module__", ""))
    return {**getattr(module, "__dict__", {}), **getattr(inspect.unwrap(method), "__globals__", {})}


class _Missing(type):
    """The stand-in for a name that is not defined, such as a type that is imported only for type checkers."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return cls

    def __getitem__(cls, item: object) -> Any:
        return cls


class _Names(dict[str, Any]):
    """The names of a module, with a `_Missing` for any other name."""

    def __missing__(self, name: str) -> Any:
        return getattr(builtins, name) if hasattr(builtins, name) else _Missing(name, (), {})
