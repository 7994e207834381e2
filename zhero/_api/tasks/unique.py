"""The `unique` option, which deduplicates and debounces the jobs of a task."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import replace
from typing import Any, cast, get_args

from zhero._model.codec.adapter import ParamsUnfit
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import DuplicatePolicy, UniqueRule
from zhero._model.schema.limits import UNIQUE_BY_MAX_COUNT
from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.units import Duration

from . import times
from .signature import Signature

DEFAULT_MAX_BYTES = 1000
"""The maximum encoded size of a parameter's default value that is used when jobs are compared for deduplication.

If the default is within this size, a job that omits the argument is a duplicate of a job that passes the default value.
If the default is larger, these two jobs are not duplicates.
"""


@dataclass(frozen=True, slots=True)
class Unique:
    """A deduplication rule: which jobs of a task are duplicates, and what happens when one is enqueued.

    `docs/guides/unique.md` has the rules for running and failed jobs, deploys and network partitions.

    Example:
        ```python
        # Debounce: index a page once after its last edit, but within a minute of the first.
        @zhero.task(unique=zhero.Unique("page", then="replace", max_wait=timedelta(minutes=1)))
        async def index(page: str, text: str) -> None: ...

        await index.options(run_in=timedelta(seconds=5)).enqueue("about", text)
        ```

    Attributes:
        by: The name, or names, of the parameters to compare. By default, all parameters are compared.
        then: What happens when a duplicate of an existing job is enqueued.

            - "keep": The existing job is returned unchanged.
            - "replace": If the existing job is waiting, it gets the new arguments, options and start time. If the
              existing job is running, a second job is created, and the existing job is not retried.
            - "again": Like "replace", but the second job starts only after the running job has finished.
            - "raise": The enqueue call raises `AlreadyQueued`.
        per: The deduplication window, as a `Duration`. The window starts when a job is enqueued, and
            continues even if the job succeeds. With None, the window ends when the job finishes. Only for "keep" and
            "raise".
        max_wait: The longest time by which duplicates can postpone a job, as a `Duration`. The time is
            measured from the job's first enqueue. None means no maximum. Only for "replace" and "again".
    """

    by: str | Collection[str] = ()
    then: DuplicatePolicy = "keep"
    per: Duration | None = None
    max_wait: Duration | None = None


def parse_unique(value: object) -> UniqueRule | None:
    """Parse the `unique` option, or raise `ValueError`. Return None if it turns deduplication off."""
    if value is None or value is False:
        return None
    if value is True:
        return UniqueRule()
    unique = value if isinstance(value, Unique) else Unique(cast("str", value))
    if unique.then not in get_args(DuplicatePolicy):
        raise ValueError(f"then={unique.then!r}: expected one of {', '.join(map(repr, get_args(DuplicatePolicy)))}")
    replaces = unique.then in ("replace", "again")
    if unique.per is not None and replaces:
        raise ValueError(f"`per` requires then='keep' or 'raise', not then={unique.then!r}")
    if unique.max_wait is not None and not replaces:
        raise ValueError("`max_wait` requires then='replace' or 'again'")

    def parse_duration(name: str, given: object) -> int:
        try:
            duration_ms = 0 if given is None else times.duration_ms(given)
        except ValueError as error:
            raise ValueError(f"{name}={given!r}: {error}") from None
        if not duration_ms and given is not None:
            raise ValueError(f"{name} must be more than 0, or None")
        return duration_ms

    return UniqueRule(
        _parse_names(unique.by),
        unique.then,
        parse_duration("per", unique.per),
        parse_duration("max_wait", unique.max_wait),
    )


def _parse_names(value: object) -> tuple[str, ...]:
    names = (value,) if isinstance(value, str) else value
    if not isinstance(names, tuple | list | set | frozenset):
        raise ValueError("expected True, a parameter name, a tuple of parameter names, or a zhero.Unique")
    given = list(cast("Collection[object]", names))
    if not all(isinstance(name, str) and name for name in given) or len(given) > UNIQUE_BY_MAX_COUNT:
        raise ValueError(f"expected a tuple of at most {UNIQUE_BY_MAX_COUNT} parameter names")
    return tuple(sorted(set(cast("list[str]", given))))


def with_defaults(rule: UniqueRule, signature: Signature) -> UniqueRule:
    """Return a copy of the deduplication rule that includes the default values of the function's parameters.

    The rule uses a default value when a job omits the argument. Such a job is then a duplicate of a job that passes the
    default value explicitly.
    """
    return replace(rule, defaults=encode_defaults(signature, rule.by or signature.defaults))


def encode_defaults(signature: Signature, names: Container[str]) -> bytes:
    """Return the default values of the parameters in `names`, encoded like the arguments of a job."""
    defaults: dict[str, Any] = {}
    for name, default in signature.defaults.items():
        if name in names:
            defaults.update(_dump_default(name, default, signature))
    return encode(defaults, "params")


def _dump_default(name: str, default: object, signature: Signature) -> Mapping[str, Any]:
    try:
        plain = signature.adapter.dump_default(name, default)
        return plain if len(encode(plain, "params")) <= DEFAULT_MAX_BYTES else {}
    except ParamsInvalid, ParamsUnfit:  # no job can pass this value explicitly, so there is nothing to compare
        return {}
