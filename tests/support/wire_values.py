"""Hypothesis strategies for valid frames and for arbitrary values."""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from enum import EnumType
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from hypothesis import strategies as st

from zhero._model.codec import step_states
from zhero._model.schema.entries import RetryAt, StepCompleted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.mail import Letter, Mailbox
from zhero._model.schema.messages import Frame
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import JobInfo, JobState, Status


@cache  # The same records occur in many messages.
def values(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for the values of a type hint, within the bounds of the wire format."""
    origin, args = get_origin(hint), get_args(hint)
    leaves: dict[Any, st.SearchStrategy[Any]] = {
        int: st.integers(-(2**63), 2**64 - 1),
        bool: st.booleans(),
        str: st.text(max_size=20),
        bytes: st.binary(max_size=20),
        NoneType: st.none(),
        JobId: st.integers(0, 2**128 - 1),
        NodeId: st.binary(min_size=16, max_size=16),
    }
    if hint in leaves:
        return leaves[hint]
    if origin is Literal:
        return st.sampled_from(args)
    if isinstance(hint, EnumType):
        return st.sampled_from(list(hint))
    if origin is list:
        return st.lists(values(args[0]), max_size=3)
    if origin is tuple and args[1:] == (...,):
        return st.lists(values(args[0]), max_size=3).map(tuple)
    if origin is tuple:
        return st.tuples(*map(values, args))
    if origin is dict:
        return st.dictionaries(values(args[0]), values(args[1]), max_size=3)
    if origin in (Union, UnionType):
        return st.one_of(*map(values, args))
    if hint is Mailbox:
        return st.lists(values(Letter), max_size=2).map(Mailbox)
    hints = get_type_hints(hint)
    names = [field.name for field in fields(hint)] if is_dataclass(hint) else hint._fields
    built = st.builds(hint, *(values(hints[name]) for name in names))
    return built.map(_CONSISTENT[hint]) if hint in _CONSISTENT else built


def consistent_record(record: JobRecord) -> JobRecord:
    """Return the record with a state that matches its due time and outcome, because the encoding depends on that."""
    is_step_state = record.state in (JobState.WAITING, JobState.COMPLETED)
    return step_states.records_from_wire([replace(record, state=JobState.DELAYED) if is_step_state else record])[0]


def consistent_info(info: JobInfo) -> JobInfo:
    return step_states.infos_from_wire(step_states.infos_to_wire([info]))[0]


_CONSISTENT: dict[type, Any] = {
    JobRecord: consistent_record,
    JobInfo: consistent_info,
    RetryAt: step_states.entry_from_wire,
    StepCompleted: lambda entry: replace(
        entry, outcome=replace(entry.outcome, status=Status.SUCCEEDED), at_ms=entry.at_ms % 2**47
    ),
}

FRAMES = values(Frame)

JUNK = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=5) | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)
