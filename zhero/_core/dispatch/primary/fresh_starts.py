"""The primary's part of `Continue`: a job whose run has ended gets new arguments and loses its checkpoint."""

from dataclasses import replace

from zhero._model.rules.codec import Codec
from zhero._model.rules.validation import is_valid_header
from zhero._model.schema.continuations import FreshStart, with_continuation
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.entries import Replaced
from zhero._model.schema.limits import CONTINUE_MAX_BYTES
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import Header

from ...membership.member_list import MemberList
from ...replication.log import ShardLog
from ..remains import replace_job


def start_afresh(
    log: ShardLog, record: JobRecord, request: FreshStart, codec: Codec, members: MemberList, now_ms: int
) -> None:
    """Queue a delayed job with the arguments that its last run has asked for. An invalid request changes nothing."""
    header = _next_header(record.header, request)
    if record.header.step is None and len(request.params) <= CONTINUE_MAX_BYTES and is_valid_header(header):
        used = codec.mail.use_of(record).used if record.mailbox.size else ()
        may_lose = bool(record.mailbox.size) and members.may_be_partitioned()
        replace_job(log, Replaced(record.job, request.params, header=header), used, now_ms, may_lose=may_lose)
        log.shard.jobs.mark_due_again(record.job, now_ms)


def _next_header(header: Header, request: FreshStart) -> Header:
    definition = header.definition
    if request.definition:
        # The new arguments suit the code that has chosen them. The earlier names belong to the job's own task name.
        renamed_from = parse_definition(definition).renamed_from
        definition = parse_definition(request.definition)._replace(renamed_from=renamed_from).text
    carried = with_continuation(header.carried, request.continuation)
    # The job has started in time, so its deadline no longer applies.
    return replace(header, carried=carried, definition=definition, expires_ms=0, due_after_ms=0)
