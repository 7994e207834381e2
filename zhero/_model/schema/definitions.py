"""Task definitions, which identify the version of a task's code and decide which members can run a job.

Each member announces a definition for each of its tasks. Each job stores the task's definition from the process that
enqueued the job. To choose a worker, the primary compares the job's definition with those of the members (see
`MemberList.match_workers`).

For speed, a definition is sent and stored as one string. The string is parsed only when the members change.
"""

from collections.abc import Container
from functools import lru_cache
from typing import NamedTuple

from .call_shapes import find_parameters, find_shape

DEFINITION_MAX_LENGTH = 4_000
"""The maximum length of the task definition that a job records.

A longer one omits the parameter names, so any member with the task may get the job.
"""
CLAIMS_NAME = "*"
"""The value of `Definition.file` for a task whose name is stated, and not taken from its function."""
_ANY = "**"
_NAME_SEPARATOR = "\n"


class Definition(NamedTuple):
    """A description of one version of a task's code, or of the version that a job requires.

    A field that has its default value is treated as unknown. An unknown field never prevents a member from running a
    job.

    Attributes:
        function: The module name and qualified name of the task's function.
        file: The name of the source file, without its folder, or `CLAIMS_NAME`.
        digest: A hash of the code.
        version: The task's `version` option.
        required: The names of the parameters without a default. For a job, the names of the arguments that it passes.
        optional: The names of the parameters with a default. For a job, the names of the arguments that it might pass.
        takes_any: Whether the function accepts any keyword argument.
        has_signature: Whether `required`, `optional` and `takes_any` are known.
        renamed_from: The earlier names of the task, under which a job can run after a rollback.
        other_modules: The shorter forms of the module's name that are the names of other files.
    """

    function: str = ""
    file: str = ""
    digest: str = ""
    version: int = 0
    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    takes_any: bool = False
    has_signature: bool = False
    renamed_from: tuple[str, ...] = ()
    other_modules: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The definition as one string, in the form that is sent and stored."""
        # Use one string, because the definition is part of every job header and is hashed on every assignment.
        fields = [self.function, "/".join((self.file, *self.other_modules)), self.digest, str(self.version)]
        optional = (*self.optional, _ANY) if self.takes_any else self.optional
        signature = [" ".join(self.required), " ".join(optional)] if self.has_signature else []
        names = [_NAME_SEPARATOR.join(self.renamed_from)] if self.renamed_from else []
        texts = ["\0".join(parts) for parts in ([*fields, *signature, *names], [*fields, *names])]
        return next((text for text in texts if len(text) <= DEFINITION_MAX_LENGTH), "\0".join(fields))

    def is_same_function(self, other: Definition) -> bool:
        """Return whether two definitions name one function. An unknown function counts as a match."""
        if self.function == other.function or not (self.function and other.function):
            return True
        # The packages before a module's name depend on how the process was started, so one name may lack the first.
        shorter, longer = sorted(map(_dotted_name, (self.function, other.function)), key=len)
        module = shorter[1:].partition(":")[0]
        return longer.endswith(shorter) and module not in (*self.other_modules, *other.other_modules)

    def may_run(self, job: Definition) -> bool:
        """Return whether this task may run a job that has its name."""
        return self.file == CLAIMS_NAME or self.is_same_function(job)

    def accepts(self, job: Definition) -> bool:
        """Return whether this function can be called with the job's arguments."""
        if not (self.has_signature and job.has_signature):
            return True
        if (parameters := find_parameters(self.optional)) is not None:
            if (shape := find_shape(job.required)) is not None:
                return parameters.accepts(shape)
            if (original := find_parameters(job.required)) is not None:
                return parameters.covers(original)
        if not set(self.required) <= set(job.required):
            return False
        names = {*self.required, *self.optional}
        return self.takes_any or (not job.takes_any and names.issuperset((*job.required, *job.optional)))

    def called_with(self, params: bytes) -> Definition:
        """Return a copy of this definition that describes a call with the encoded arguments `params`.

        The optional parameters that occur in `params` become required, and the other optional parameters are removed.
        """
        # This byte search can also match an argument value. Such a false match is harmless: it only makes the job
        # prefer a member whose function has that parameter.
        given = tuple([name for name in self.optional if _as_key(name) in params])
        return self._replace(required=self.required + given, optional=())


@lru_cache(maxsize=4_096)
def parse_definition(text: str) -> Definition:
    """Parse `Definition.text`, or a bare function name. Parts that cannot be parsed are treated as unknown."""
    fields = text[:DEFINITION_MAX_LENGTH].split("\0")
    if len(fields) < 4 or not (fields[3].isascii() and fields[3].isdigit()):
        return Definition(fields[0])
    file, *other_modules = fields[1].split("/")
    definition = Definition(fields[0], file, fields[2], int(fields[3]), other_modules=tuple(other_modules))
    if len(fields) in (5, 7):
        definition = definition._replace(renamed_from=tuple(fields[-1].split(_NAME_SEPARATOR)))
    if len(fields) < 6:
        return definition
    optional = fields[5].split()
    return definition._replace(
        required=tuple(fields[4].split()),
        optional=tuple([name for name in optional if name != _ANY]),
        takes_any=_ANY in optional,
        has_signature=True,
    )


def name_among(tasks: Container[str], task: str, definition: str) -> str:
    """Return the name under which a node with `tasks` runs a job of `task`, or "" if the node cannot run the job."""
    if task in tasks:
        return task
    return next((name for name in parse_definition(definition).renamed_from if name in tasks), "")


def _dotted_name(function: str) -> str:
    module, _, name = function.partition(":")
    # The module name of a program in `python -c` is a hash, which changes with any edit.
    module = "-c" if module.startswith("-c ") else module.removesuffix(".__main__").removesuffix(".__init__")
    return f".{module}:{name}"


def _as_key(name: str) -> bytes:
    """Return the bytes that represent `name` in MessagePack data, for use in a byte search.

    The length prefix is included only if the name is shorter than 32 bytes.
    """
    encoded = name.encode(errors="replace")
    return bytes([0xA0 + len(encoded)]) + encoded if len(encoded) < 32 else encoded
