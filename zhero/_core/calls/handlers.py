"""The handlers of calls, and the groups of calls that are treated alike."""

from __future__ import annotations

from zhero._model.schema.exports import CommitRestore, FindRestore, StageRestore
from zhero._model.schema.history import AskHistory
from zhero._model.schema.overrides import ListOverrides
from zhero._model.schema.requests import ChangeSchedule, Enqueue
from zhero._system.lazy_dataclass import dataclass

from .cluster_calls import ClusterCalls
from .enqueue_calls import EnqueueCalls
from .gather import CLUSTER_QUERIES
from .history_calls import HistoryCalls
from .job_calls import JobCalls
from .mail_calls import ChildCalls, MailCalls
from .override_calls import OverrideCalls
from .restores import Restores
from .schedule_calls import DynamicScheduleCalls, ScheduleCalls

QUERIES = (*CLUSTER_QUERIES, AskHistory, ListOverrides)
RESTORE_CALLS = (StageRestore, CommitRestore, FindRestore)
STORING_CALLS = (Enqueue, ChangeSchedule)


@dataclass(frozen=True, slots=True)
class CallHandlers:
    """The components that handle calls. `calls.py` and `local_calls.py` map each type of call to one of them."""

    enqueues: EnqueueCalls
    jobs: JobCalls
    schedules: ScheduleCalls
    dynamic_schedules: DynamicScheduleCalls
    cluster: ClusterCalls
    overrides: OverrideCalls
    history: HistoryCalls
    restores: Restores
    mail: MailCalls
    children: ChildCalls
