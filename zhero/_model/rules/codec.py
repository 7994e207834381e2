"""The functions that interpret encoded values and cron expressions, which are opaque to the core."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from ..schema.constraints import UniqueRule
from ..schema.exports import RestorePart
from ..schema.ids import JobId
from ..schema.mail import MailUse
from ..schema.parcels import Parcel
from ..schema.payloads import ENCODED_NONE, NO_PARAMS
from ..schema.records import JobRecord
from ..schema.schedule_records import ScheduleCodec
from .search import BytesSearch, ParamsSearch

NextCronTime = Callable[[str, int], int | None]
"""A function that returns the first time after a given time that matches a cron expression, or None.

The expression includes its time zone, and times are milliseconds since the epoch. The function raises `TaskInvalid`,
naming what is missing, if this process cannot evaluate the expression.
"""
ReadParam = Callable[[bytes, str, bytes | None], bytes | None]
"""A function `(params, path, shape)` that extracts one argument, by name or dotted path, from encoded arguments.

The function returns the encoded value, or None if the job has no such argument. Equal values have equal encodings.
"""
ParamsMatcher = Callable[[bytes, bytes], bool]
"""A function `(params, where)` that returns whether a job matches the argument filter of a pause rule.

The job matches if its encoded arguments, `params`, contain every name and value in `where`.
"""
UNREAD_ID = b""
"""The result of an `IdReader` for arguments whose id it has not read. Every lookup of an id examines such a job."""


class IdReader(NamedTuple):
    """The way to read the id that another job system keeps in the encoded arguments of a job.

    Attributes:
        marker: Bytes that all arguments with such an id contain.
        read: Returns the ids that the arguments may have.
    """

    marker: bytes
    read: Callable[[bytes], set[bytes]]


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """Operations on encoded values.

    Attributes:
        fill: Adds `(name, encoded value)` pairs to encoded arguments.
        join: Combines encoded values into an encoded list.
        split: Returns the encoded elements of an encoded list, or None if the value is not a list.
        encode: Encodes a plain value.
        search: Creates the search for a text in encoded arguments.
    """

    fill: Callable[[bytes, Sequence[tuple[str, bytes]]], bytes]
    join: Callable[[Sequence[bytes]], bytes]
    split: Callable[[bytes], list[bytes] | None]
    encode: Callable[[object], bytes]
    search: Callable[[str], ParamsSearch] = BytesSearch


class MailCodec(NamedTuple):
    """Operations for mailboxes.

    Attributes:
        use_of: Reads a job's step record.
        convert: Turns the message jobs of zhero 0.5.0 into parcels, given the wall clock minus the engine clock.
    """

    use_of: Callable[[JobRecord], MailUse]
    convert: Callable[[list[JobRecord], int], Iterable[tuple[JobId, Parcel]]]


def _no_use(record: JobRecord) -> MailUse:
    return MailUse((), {})


def _no_parcels(records: list[JobRecord], offset_ms: int) -> Iterable[tuple[JobId, Parcel]]:
    return ()


_NO_MAIL_CODEC = MailCodec(_no_use, _no_parcels)


@dataclass(frozen=True, slots=True)
class Codec:
    """The functions that the runtime or the simulator gives to an engine.

    Attributes:
        calendar: Computes the run times of cron tasks.
        matches: Decides whether a pause rule applies to a job's arguments.
        read_param: Reads the value of a limit's `by` argument from a job's encoded arguments.
        key_of: Computes `UniqueKey.key` from the task name, the encoded arguments, the rule and `TaskPolicy.shape`.
        earlier_keys_of: Yields the keys that the job had before a deploy added default values, or in an older form.
        values: Passes the results of workflow steps to later steps.
        schedules: Reads and writes the records of dynamic schedules.
        decode_part: Decodes a part of an export that is being imported, or returns None for invalid bytes.
        external_ids: Reads the ids by which shards index their jobs. Without it, a lookup of such an id scans all jobs.
        convert_key: Like `read_param`, for an encoded value that is already extracted.
        mail: Reads what the core must know about mailboxes.
        pack_output: Returns the output that a job's step record contains, in its stored form, or no bytes.
    """

    calendar: NextCronTime
    matches: ParamsMatcher
    read_param: ReadParam
    key_of: Callable[[str, bytes, UniqueRule, bytes | None], bytes]
    earlier_keys_of: Callable[[str, bytes, UniqueRule, bytes | None], Iterable[bytes]]
    values: ValueCodec
    schedules: ScheduleCodec
    decode_part: Callable[[bytes], RestorePart | None]
    external_ids: IdReader | None = None
    convert_key: Callable[[bytes, str, bytes | None], bytes] = lambda key, path, shape: key
    mail: MailCodec = _NO_MAIL_CODEC
    pack_output: Callable[[JobRecord], bytes] = lambda record: b""


NO_CODEC = Codec(
    calendar=lambda cron, time_ms: None,
    matches=lambda params, where: False,
    read_param=lambda params, path, shape: None,
    key_of=lambda task, params, rule, shape: task.encode() + b"\0" + params,
    earlier_keys_of=lambda task, params, rule, shape: (),
    values=ValueCodec(lambda params, _: params, lambda _: ENCODED_NONE, lambda _: None, lambda _: ENCODED_NONE),
    schedules=ScheduleCodec(lambda record: NO_PARAMS, lambda data, version: None, lambda record, time_ms: ""),
    decode_part=lambda data: None,
)
"""A codec that decodes nothing. With it, an engine compares arguments as bytes, and refuses schedules and restores."""
