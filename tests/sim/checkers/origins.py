"""Checks that a shard never wrongly treats an unfinished job as finished (guarantee P1).

A shard treats a job as finished if the shard has applied the log entry that enqueued the job, but no longer contains
the job (see `_core/shard/lineage.py`). When another copy of the job is later merged into the shard, the shard drops
that copy. A mistake here therefore loses the job. The checker reports every such mistake, even if the loss of the job
would be exempt.
"""

from zhero._core.shard.lineage import INDEX_BITS, covers
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Done, Imported, MarkedFailed, Moved, PrimaryRejoined, Put, TransferStarted
from zhero._model.schema.ids import JobId, is_child_key
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, RESTORE_TASK, SCHEDULE_TASK

from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .children import has_cancelled


class OriginChecker:
    """A checker that verifies that every job that a shard treats as finished has really finished."""

    def __init__(self) -> None:
        self._unfinished: dict[JobId, list[int]] = {}  # A repeated enqueue call can give a job several origins.
        self._finished: set[JobId] = set()
        self._parcels: set[JobId] = set()
        self._children: set[JobId] = set()
        self._transferred: dict[JobId, list[int]] = {}  # The first origins of the unfinished jobs that have left.

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record which jobs a simulation step enqueued or finished. If it merged or recovered a shard, check the node.

        Raises:
            InvariantViolation: One of the node's shards treats an unfinished job as finished.
        """
        must_check = False
        shards: dict[str, Shard] = {log.name: log.shard for log in node.engine.status.shards}
        for name, entry in step.entries:
            # The jobs of a dynamic schedule are removed without finishing, when a change makes them obsolete. So
            # are the rows in which the owner stages an import.
            if isinstance(entry, Put) and entry.header.task not in (SCHEDULE_TASK, RESTORE_TASK):
                self._parcels.update(job for job, _ in entry.jobs if entry.header.task == MESSAGE_TASK)
                self._children.update(job for job, _ in entry.jobs if is_child_key(entry.header.key))
                origins = shards[name].lineage.origins if name in shards else {}
                # A repeated enqueue call can add a job that has finished elsewhere. A merge must drop that copy.
                for job in (job for job, _ in entry.jobs if job in origins and job not in self._finished):
                    self._unfinished.setdefault(job, []).append(origins[job])
            elif isinstance(entry, Done | MarkedFailed):
                for job in entry.jobs if isinstance(entry, Done) else (entry.job,):
                    self._unfinished.pop(job, None)
                    self._transferred.pop(job, None)
                    self._finished.add(job)
            elif isinstance(entry, TransferStarted):
                # The owner gives a transferred job a new origin, and the source is right to drop its other copies.
                for job in filter(self._unfinished.__contains__, entry.jobs):
                    self._transferred[job] = self._unfinished.pop(job)
            elif isinstance(entry, Imported | Moved | PrimaryRejoined):
                must_check = True
                # A parcel ends with its removal. `messages.py` and `children.py` check that its action was done.
                for job in self._parcels.intersection(entry.jobs) if isinstance(entry, Moved) else ():
                    self._unfinished.pop(job, None)
        for name, shard in shards.items() if must_check else ():
            for job, job_origins in [*self._unfinished.items()]:
                if job in shard or not any(covers(shard.lineage.known, origin) for origin in job_origins):
                    continue
                # An owner can cancel a child that it does not have. `children.py` checks the cause.
                if not (job in self._children and has_cancelled(shard, job)):
                    raise InvariantViolation(
                        f"P1: shard {name} of {node.address} treats an unfinished job as finished", job
                    )
                del self._unfinished[job]
                self._finished.add(job)
            for job, job_origins in self._transferred.items():
                if any(shard.has_finished(job, *divmod(origin, 1 << INDEX_BITS)) for origin in job_origins):
                    raise InvariantViolation(
                        f"P1: shard {name} of {node.address} treats a transferred job as finished", job
                    )
