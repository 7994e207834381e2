"""The exact filter that listings, bulk actions and pauses share, and its form in a pause rule.

A rule is identified by `Pause.task` and `Pause.where`. One that needs more than a task and arguments has a *scoped*
filter in `where`: the MessagePack map `{"zhero-scope": [queue, name, value, ...], "zhero-params": arguments}`. Every
format that stores rules therefore keeps it, and to zhero 0.5.0 it is a filter that matches no job.
"""

from itertools import batched
from typing import NamedTuple

from .payloads import NO_PARAMS
from .queues import QUEUE_PAUSE_PREFIX
from .tags import TAGS_MAX_COUNT, Tags
from .values import Pause

ANY_TASK = "(any task)"
"""The `Pause.task` of a rule with a scoped filter and no task."""

_SCOPE_KEY, _PARAMS_KEY = b"\x82\xabzhero-scope", b"\xaczhero-params"
_FIXSTR, _STR_8, _STR_16, _FIXARRAY, _ARRAY_16 = 0xA0, 0xD9, 0xDA, 0x90, 0xDC


class Selector(NamedTuple):
    """The jobs that have this task and this queue, and all of these tags and arguments. An empty field selects all.

    Attributes:
        where: The encoded arguments.
        defaults: The names in `where` that have their parameter's default value. A job that omits them matches too.
    """

    task: str = ""
    queue: str = ""
    tags: Tags = ()
    where: bytes = NO_PARAMS
    defaults: tuple[str, ...] = ()

    @property
    def is_scoped(self) -> bool:
        """Whether a pause of these jobs needs a scoped filter."""
        if self.task:
            return bool(self.tags or self.queue)
        return bool(self.tags) or self.where != NO_PARAMS


def rule_key(selector: Selector) -> tuple[str, bytes]:
    """Return the `Pause.task` and the `Pause.where` of the rule that pauses the selected jobs."""
    if not selector.is_scoped:
        return selector.task or QUEUE_PAUSE_PREFIX + selector.queue, selector.where
    texts = [selector.queue, *[text for tag in selector.tags for text in tag]]
    array = bytes([_FIXARRAY + len(texts)]) if len(texts) < 16 else bytes([_ARRAY_16]) + len(texts).to_bytes(2)
    return selector.task or ANY_TASK, b"".join([_SCOPE_KEY, array, *map(_pack, texts), _PARAMS_KEY, selector.where])


def selector_of(pause: Pause) -> Selector:
    """Return the jobs that a rule pauses. A damaged scoped filter counts as arguments, which no job has."""
    if pause.task.startswith(QUEUE_PAUSE_PREFIX) and pause.where == NO_PARAMS:
        return Selector(queue=pause.task.removeprefix(QUEUE_PAUSE_PREFIX))
    if pause.where.startswith(_SCOPE_KEY):
        try:
            (queue, *texts), where = _unpack_scope(pause.where[len(_SCOPE_KEY) :])
            tags = tuple([(name, value) for name, value in batched(texts, 2, strict=True)])
        except ValueError, IndexError:
            pass
        else:
            selector = Selector("" if pause.task == ANY_TASK else pause.task, queue, tags, where, pause.defaults)
            if rule_key(selector) == (pause.task, pause.where):
                return selector
    return Selector(pause.task, where=pause.where, defaults=pause.defaults)


def _pack(text: str) -> bytes:
    data = text.encode(errors="replace")
    if len(data) < 32:
        return bytes([_FIXSTR + len(data)]) + data
    return (bytes([_STR_8, len(data)]) if len(data) < 256 else bytes([_STR_16]) + len(data).to_bytes(2)) + data


def _unpack_scope(data: bytes) -> tuple[list[str], bytes]:
    """Return the texts of the array at the start of `data`, and the arguments. The caller checks the markers."""
    count, offset = (int.from_bytes(data[1:3]), 3) if data[0] == _ARRAY_16 else (data[0] - _FIXARRAY, 1)
    texts: list[str] = []
    for _ in range(min(count, 1 + 2 * TAGS_MAX_COUNT)):
        start = offset + {_STR_8: 2, _STR_16: 3}.get(data[offset], 1)
        offset = start + (int.from_bytes(data[offset + 1 : start]) or max(0, data[offset] - _FIXSTR))
        texts.append(data[start:offset].decode())
    return texts, data[offset + len(_PARAMS_KEY) :]
