"""Which tags are valid, and which calls need every member to support them."""

from functools import lru_cache

from ..schema.payloads import NO_PARAMS, CarriedHeaders
from ..schema.requests import Call, ChangeSchedule, Enqueue, ListJobs, PauseJobs
from ..schema.tags import TAG_NAME_MAX_LENGTH, TAG_VALUE_MAX_LENGTH, TAGS_MAX_COUNT, Tags, tags_of
from .merged_enqueues import own_carried

_PUNCTUATION = ".:/-"
_NAME_CHARACTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_" + _PUNCTUATION


def check_tags(tags: Tags) -> str | None:
    """Return what is wrong with the tags of a job or of a filter, or None. The text contains no value."""
    if len(tags) > TAGS_MAX_COUNT:
        return f"there are {len(tags)} tags, including inherited ones; the limit is {TAGS_MAX_COUNT}"
    for name, value in tags:
        if not 0 < len(name) <= TAG_NAME_MAX_LENGTH or name.strip(_NAME_CHARACTERS) or name[0] in _PUNCTUATION:
            return (
                f"{name[: 2 * TAG_NAME_MAX_LENGTH]!r} is not a valid name for a tag: use at most {TAG_NAME_MAX_LENGTH} "
                "ASCII letters, digits and characters of `_.:/-`, and begin with a letter, a digit or `_`"
            )
        if not 0 < len(value) <= TAG_VALUE_MAX_LENGTH:
            return f"the value of the tag {name} has {len(value)} characters, but must have 1 to {TAG_VALUE_MAX_LENGTH}"
        if value.encode(errors="replace").decode() != value:
            return f"the value of the tag {name} must be valid Unicode text, without lone surrogates"
    return None if len(dict(tags)) == len(tags) else "two tags have the same name"


_check_known_tags = lru_cache(maxsize=16_384)(check_tags)


def check_carried_tags(carried: CarriedHeaders) -> str | None:
    """Like `check_tags`, for the tags among a job's carried headers."""
    return _check_known_tags(tags_of(carried))


def is_tagged(call: Enqueue) -> bool:
    """Return whether a call has a job or a workflow step with tags."""
    return any(map(tags_of, (call.carried, *own_carried(call), *[step.carried for step in call.steps])))


def needs_tags(call: Call) -> bool:
    """Return whether a call needs `Feature.TAGS`, because zhero 0.5.0 would ignore a part of it."""
    match call:
        case Enqueue():
            return is_tagged(call)
        case ListJobs():
            return bool(call.tags) or call.where != NO_PARAMS or (call.dead and bool(call.queue_name))
        case ChangeSchedule():
            return call.has_tags
        case PauseJobs():
            return call.selector.is_scoped
        case _:
            return False
