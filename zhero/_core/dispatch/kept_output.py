"""The output that a job keeps when it has not succeeded. Only another run withdraws it.

A worker adds the output of a run to its outcome, unless the run is suspended, because the step record then has it.
"""

from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_output import split_output, with_output, without_output
from zhero._model.schema.values import Outcome

from ..replication.log import ShardLog


def with_last_output(log: ShardLog, record: JobRecord | None, outcome: Outcome, last_run: Outcome | None) -> Outcome:
    """Return the outcome of a job that is cancelled or has expired, together with the output of its last run."""
    if record is None or outcome.result or record.header.scope == "all":
        return within_max_bytes(log, outcome)
    earlier = last_run or record.outcome
    output = (earlier and split_output(earlier)[1]) or (record.checkpoint and log.pack_output(record))
    return within_max_bytes(log, with_output(outcome, output)) if output else outcome


def within_max_bytes(log: ShardLog, outcome: Outcome) -> Outcome:
    """Remove the output if the shard is full. Admission has counted the arguments of a job, but not its output."""
    return outcome if log.shard.kept_bytes < log.shard.limits.jobs_max_bytes else without_output(outcome)
