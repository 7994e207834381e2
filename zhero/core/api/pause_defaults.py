"""A job does not store the arguments that its caller has omitted, but a pause of their default values applies to it."""

from collections.abc import Iterable

from ..codec import Codec
from ..schema.values import Pause


class PauseDefaults:
    """The default values that the filters of `rules` ask for."""

    def __init__(self, rules: Iterable[Pause], codec: Codec) -> None:
        self._codec = codec
        self._by_task: dict[str, dict[str, bytes]] = {}
        for rule in rules:
            for name in rule.defaults:
                if (value := codec.read_param(rule.where, name, None)) is not None:
                    self._by_task.setdefault(rule.task, {})[name] = value

    def complete(self, task: str, params: bytes) -> bytes:
        """Return the encoded arguments of a job, with those of the default values that the job has omitted."""
        defaults = self._by_task.get(task, {}).items()
        omitted = [(name, value) for name, value in defaults if self._codec.read_param(params, name, None) is None]
        return self._codec.values.fill(params, omitted) if omitted else params
