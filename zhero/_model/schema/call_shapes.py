"""Matching of jobs whose function is called with positional arguments, and not with keywords.

A `Definition` compares arguments by name. The sender of such a job may not know the names, so the job states the
*shape* of its call, and each member states the `Parameters` of its function. Both travel as a word among the names of a
definition that accepts any argument.
"""

from collections.abc import Iterable
from typing import NamedTuple

_SHAPE, _PARAMETERS = "call:", "takes:"
POSITIONAL_ONLY = "/"
"""The name of every positional-only parameter."""


class CallShape(NamedTuple):
    """The number of positional arguments of a call, and the names of its keyword arguments."""

    positional_count: int
    keywords: tuple[str, ...]

    @property
    def word(self) -> str:
        names = {name if name.isidentifier() else "?" for name in self.keywords}  # Only `**kwargs` takes other names.
        return _SHAPE + ",".join([str(self.positional_count), *sorted(names)])


class Parameters(NamedTuple):
    """The parameters of a function.

    Attributes:
        required_count: How many of the positional parameters have no default.
        required_keywords, optional_keywords: The keyword-only parameters.
        variadic: "a" for `*args`, "k" for `**kwargs`, or both letters.
    """

    positional: tuple[str, ...]
    required_count: int
    required_keywords: tuple[str, ...]
    optional_keywords: tuple[str, ...]
    variadic: str

    @property
    def word(self) -> str:
        lists = [",".join(names) for names in (self.positional, self.required_keywords, self.optional_keywords)]
        return _PARAMETERS + ";".join([*lists, str(self.required_count), self.variadic])

    def accepts(self, call: CallShape) -> bool:
        """Return whether Python can bind the arguments of a call to these parameters."""
        count, given = call.positional_count, set(call.keywords)
        known = {*self.positional, *self.required_keywords, *self.optional_keywords}
        return (
            (count <= len(self.positional) or "a" in self.variadic)
            and (given <= known or "k" in self.variadic)
            and given.isdisjoint(self.positional[:count])
            and given.issuperset((*self.positional[count : self.required_count], *self.required_keywords))
        )

    def covers(self, other: Parameters) -> bool:
        """Return whether these parameters accept every call that `other` accepts."""
        names, required = other.positional, other.required_keywords
        # For each number of positional arguments, try the fewest and the most keyword arguments.
        calls = [
            CallShape(count, keywords)
            for count in range(len(names) + 1)
            for keywords in (
                names[count : other.required_count] + required,
                tuple([name for name in names[count:] if name != POSITIONAL_ONLY]) + required + other.optional_keywords,
            )
            if POSITIONAL_ONLY not in names[count : other.required_count]
        ]
        return set(other.variadic) <= set(self.variadic) and all(map(self.accepts, calls))


def find_shape(names: Iterable[str]) -> CallShape | None:
    """Return the shape among the names of a job's definition, or None if there is no valid one."""
    count, *keywords = _find(names, _SHAPE).split(",")
    return CallShape(int(count), tuple(keywords)) if count.isascii() and count.isdigit() else None


def find_parameters(names: Iterable[str]) -> Parameters | None:
    """Return the parameters among the names of a definition, or None if there are no valid ones."""
    parts = _find(names, _PARAMETERS).split(";")
    if len(parts) != 5 or not (parts[3].isascii() and parts[3].isdigit()):
        return None
    positional, required, optional = [tuple(part.split(",")) if part else () for part in parts[:3]]
    return Parameters(positional, int(parts[3]), required, optional, parts[4])


def _find(names: Iterable[str], prefix: str) -> str:
    return next((name.removeprefix(prefix) for name in names if name.startswith(prefix)), "")
