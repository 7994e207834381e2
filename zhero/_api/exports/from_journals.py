"""Merging the journals of a stopped cluster into one state, to export or list its jobs.

The journals overlap: each shard has replicas, and a journal can be older than a takeover of its shards. They are merged
by the rules that a running cluster applies to returning nodes (`_core/failover/shard_merge.py`), so that a job that has
finished in one journal does not come back from another.

`--data-dir` reads and merges all journals in or below a directory. Pass the directories of all nodes. The command
changes no file, but needs temporary space for a copy of one journal. It refuses a journal that is in use, and a damaged
one unless you add `--salvage`. Jobs in the inbox are left out. With `--data-dir`, `zhero jobs` and `zhero failed`
redact the arguments that were sensitive when a job was enqueued, and all arguments of dynamic schedules.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from operator import attrgetter
from pathlib import Path

from zhero._core.effects.time import Time
from zhero._core.engine.recovery import imported_sources, rebuild_shard
from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.journal.intake import unread_records
from zhero._core.membership.overrides import Overrides
from zhero._core.membership.pauses import Pauses
from zhero._core.replication.log import ShardLog
from zhero._core.shard.apply.moves import remove_jobs
from zhero._core.shard.intake_records import absorb_records
from zhero._core.shard.lineage import has_had
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_jobs, export_lineage, export_schedules
from zhero._model.codec.dynamic_schedules import decode_request
from zhero._model.codec.for_engine import CODEC
from zhero._model.codec.restores import decode_part
from zhero._model.codec.search import ParamsSearch
from zhero._model.codec.values import decode
from zhero._model.rules.matcher import Matcher
from zhero._model.rules.search import TextSearch
from zhero._model.schema.entries import Imported
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import StoredSegment
from zhero._model.schema.limits import NUMBER_MAX, Limits
from zhero._model.schema.members import NO_PRIMARY, ShardId, ShardName
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.selectors import Selector
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import JobInfo, JobState, Pause
from zhero._model.views.models import JobViews, to_job_view
from zhero._runtime.storage.inbox.files import Inbox
from zhero._runtime.storage.journal.offline import StoredJournal, find_journals, read_journal
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import did_you_mean
from zhero._system.errors import DataDirInvalid

from .contents import Contents, Progress

_UNBOUNDED = Limits(jobs_max=NUMBER_MAX, results_max_count=NUMBER_MAX, ids_max_count=NUMBER_MAX)
"""The limits of a merged shard, which has the jobs of many nodes and must evict none."""


@dataclass
class StoppedCluster:
    """The merged state of a cluster's journals. Each job is in only one of `shards`, and the delayed shard is last."""

    shards: list[Shard]
    pauses: list[Pause]
    warnings: list[str]
    overrides: list[LimitOverride]

    def contents(self) -> Contents:
        contents = Contents(time.time_ns() // 1_000_000, pauses=self.pauses, warnings=self.warnings)
        contents.overrides = self.overrides
        for shard in self.shards:
            for chunk in (*export_jobs(shard, [*shard.live(), *shard.dead]), export_schedules(shard)):
                contents.add(chunk)
        return contents


@dataclass
class _Copy:
    """One stored copy of a shard."""

    journal: StoredJournal
    segment: StoredSegment
    shard: Shard


def read_stopped_cluster(
    roots: Sequence[Path], cluster: str | None, progress: Progress, *, salvage: bool
) -> StoppedCluster:
    """Read and merge the journals in or below `roots`. No file is changed.

    Args:
        cluster: The cluster whose journals to read. It is needed only if the journals belong to several clusters.
        salvage: Whether to use what is readable in a damaged journal, instead of raising an error.

    Raises:
        DataDirLocked: A node is using one of the journals.
        DataDirInvalid: There is no journal, or a journal is damaged or unreadable.
    """
    folders, journals = find_journals(roots), list[StoredJournal]()
    for folder in folders:
        journals.append(read_journal(folder))
        progress("reading journals", len(journals), len(folders))
    name = _cluster_name(journals, cluster)
    journals = [journal for journal in journals if journal.cluster in (name, "")]
    stopped = merge_journals(journals, time.time_ns() // 1_000_000, progress, salvage=salvage)
    for inbox in map(Inbox, dict.fromkeys(path for item in journals for path in (item.folder, item.folder.parent))):
        if count := len(inbox.entries()):
            stopped.warnings.append(
                f"the jobs in {inbox.folder} (files: {count}) are left out, because no node has taken them yet: start "
                "a node first, or copy that directory too"
            )
    return stopped


def merge_journals(journals: list[StoredJournal], now_ms: int, progress: Progress, *, salvage: bool) -> StoppedCluster:
    """Merge the journals of one cluster. See `read_stopped_cluster`."""
    warnings = [f"the journal in {item.folder} is damaged ({item.damage[0]})" for item in journals if item.damage]
    if warnings and not salvage:
        raise DataDirInvalid(f"{warnings[0]}: add --salvage to use its readable jobs and the other journals")
    copies = [
        _Copy(item, segment, rebuild_shard(segment, Limits()))
        for item in journals
        for segment in item.contents.segments
    ]
    own, delayed = (_merge(kind, copies, now_ms, progress) for kind in ("own", "delayed"))
    pauses = Pauses(Time())
    pauses.merge([pause for journal in journals for pause in journal.contents.metadata.pauses], now_ms)
    overrides = Overrides()
    overrides.merge([override for journal in journals for override in journal.contents.overrides], now_ms)
    _finish_restores(delayed, pauses, overrides, now_ms)
    # A job that was being transferred may be in both shards, or may have finished in the delayed shard.
    remove_jobs(own, delayed.known_jobs([job for job in own.live() if own.is_transferring(job) or job in delayed]))
    return StoppedCluster([own, delayed], pauses.active, [*warnings, *_gaps(journals, copies)], overrides.all_active())


def _cluster_name(journals: list[StoredJournal], wanted: str | None) -> str:
    names = sorted({journal.cluster for journal in journals} - {""})
    if wanted is not None and wanted not in names:
        raise DataDirInvalid(f"no journal belongs to the cluster {wanted!r}; found: {', '.join(names)}")
    if wanted is None and len(names) > 1:
        raise DataDirInvalid(f"the journals belong to several clusters ({', '.join(names)}): choose one with --cluster")
    return wanted or "".join(names)


def _merge(kind: ShardName, copies: list[_Copy], now_ms: int, progress: Progress) -> Shard:
    """Merge all copies of the nodes' own shards, or all copies of the delayed shard."""
    # The two kinds stay apart, because a job that has moved to the delayed shard looks finished in its source.
    candidates = [copy for copy in copies if copy.segment.shard_id.name == kind]
    longest: dict[ShardId, _Copy] = {}
    for copy in sorted(candidates, key=lambda copy: (copy.shard.last_index, not copy.segment.is_replica)):
        longest[copy.segment.shard_id] = copy
    for copy in candidates:  # The primary and its witness may each have records that the longest copy lacks.
        absorb_records(longest[copy.segment.shard_id].shard, unread_records(copy.journal.contents, copy.segment))
    # A damaged copy has no index, but it can have jobs that were never replicated.
    chosen = [*longest.values(), *[copy for copy in candidates if copy.segment.is_damaged]]
    target = ShardLog(Shard(kind, NO_PRIMARY, 1, _UNBOUNDED))
    outdated = [_outdated_jobs(copy, chosen, copies) for copy in chosen]
    for number, (copy, dropped) in enumerate(zip(chosen, outdated, strict=True), 1):
        shard = copy.shard
        # A copy that leaves out jobs which may be unfinished must not claim that every job it lacks has finished.
        is_whole = dropped <= shard.lineage.origins.keys()
        included = export_lineage(shard, copy.segment.shard_id, shard.last_index) if is_whole else Chunk()
        merge = ShardMerge(target, copy.segment.shard_id, included, source_ids=shard.results)
        for chunk in chain(export_all(shard), (export_schedules(shard),)):
            merge.add(_without(chunk, dropped), now_ms)
        merge.finish(now_ms)
        progress("merging", number, len(chosen))
    return target.shard


def _without(chunk: Chunk, jobs: set[JobId]) -> Chunk:
    if not jobs:
        return chunk
    return chunk.filtered(lambda job: job not in jobs, [schedule.task for schedule in chunk.schedules])


def _outdated_jobs(copy: _Copy, chosen: list[_Copy], copies: list[_Copy]) -> set[JobId]:
    """Return the jobs of `copy` that have finished according to another copy."""
    shard, origins = copy.shard, copy.shard.lineage.origins
    outdated: set[JobId] = set()
    # A merge would keep such a job if it is assigned, because a running cluster lets the worker finish.
    for other in chosen:
        known = other.shard.lineage.known
        if other is not copy and not known.keys().isdisjoint(shard.lineage.known):
            outdated.update(
                job for job, origin in origins.items() if job not in other.shard and has_had(known, job, origin)
            )
    # A job from zhero 0.2.0 has no origin. Only a takeover of its whole shard shows that another copy is newer.
    if any(_has_taken_over(other, copy) for other in copies):
        children = {child for broadcast in shard.broadcasts.values() for child in broadcast.pending}
        outdated.update(job for job in (*shard.live(), *shard.dead) if job not in origins and job not in children)
    return outdated.union(*[shard.broadcasts[job].pending for job in outdated if job in shard.broadcasts])


def _has_taken_over(successor: _Copy, copy: _Copy) -> bool:
    """Return whether `successor` has received all jobs of `copy`."""
    source, segment = copy.segment.shard_id, successor.segment
    if (
        segment.is_damaged
        or segment.is_replica
        or segment.shard_id == source
        or source not in imported_sources(segment)
    ):
        return False
    # A node keeps its replica until the takeover is complete.
    if any(item.shard_id == source for item in successor.journal.contents.segments):
        return False
    # A primary that no longer lists the successor as a member may have continued alone, and accepted more jobs.
    return copy.segment.is_replica or successor.journal.node in copy.journal.contents.metadata.nodes


def _finish_restores(shard: Shard, pauses: Pauses, overrides: Overrides, now_ms: int) -> None:
    """Add the remaining jobs of an import that was committed shortly before the cluster stopped."""
    for row in shard.restores.committed_rows():
        part = decode_part(shard.record_of(row).params)
        assert part is not None  # The owner has validated it.
        pauses.merge([*part.pauses, *[Pause(task, at_ms=now_ms) for task in part.paused_tasks]], now_ms)
        overrides.merge(part.overrides, now_ms)
        for chunk in part.chunks:
            known = set(shard.known_jobs([*chunk.jobs, *[record.job for record in chunk.dead]]))
            shard.apply(Imported(ShardId("delayed", NO_PRIMARY, 0), _without(chunk, known)))


def _gaps(journals: list[StoredJournal], copies: list[_Copy]) -> Iterator[str]:
    """Yield a warning for each shard that the journals mention but do not contain."""
    stored = [shard_id for copy in copies for shard_id in (copy.segment.shard_id, *imported_sources(copy.segment))]
    covered = {journal.node for journal in journals} | {item.primary.node for item in stored if item.name == "own"}
    absent = {node for journal in journals for node in journal.contents.metadata.nodes} - covered
    advice = "add the data directories of the other nodes with --data-dir"
    if absent:
        yield f"the journals have no copy of the ready jobs of {len(absent)} of the cluster's nodes: {advice}"
    has_owner = any(journal.contents.metadata.delayed is not None for journal in journals)
    if has_owner and not any(copy.segment.shard_id.name == "delayed" for copy in copies):
        yield f"the journals have no copy of the delayed queue, which has all delayed jobs and schedules: {advice}"


def list_jobs(cluster: StoppedCluster, selector: Selector, text: str, limit: int | None, *, dead: bool) -> JobViews:
    """List the unfinished jobs or the failed jobs, like `Hub.all_jobs` and `Hub.failed_jobs`."""
    task, matcher, infos = selector.task, Matcher(selector, CODEC), list[JobInfo]()
    sensitive: dict[str, set[str]] = {}  # Without the task's code, only its other jobs show a mark that came later.
    for shard in cluster.shards:
        hidden = shard.hidden_rows()
        for job in (*shard.live(), *shard.dead):
            info = shard.info(job)
            assert info is not None
            sensitive.setdefault(info.task, set()).update(info.sensitive)
            is_listed = info.state not in (JobState.BROADCAST, JobState.COMPLETED) and job not in hidden
            if is_listed and (info.state is JobState.DEAD) == dead and task in ("", info.task):
                infos += [info] if matcher.matches_tags(info.carried) else []
    if task and task not in sensitive:
        LOG.warning(
            "! nothing matches task=%r: no journal has a job of this task%s", task, did_you_mean(task, sensitive)
        )
    search, marked = TextSearch(text, ParamsSearch(text)), [_with_marks(info, sensitive[info.task]) for info in infos]
    infos = [
        new
        for old, new in zip(infos, marked, strict=True)
        if matcher.matches_params(new.params, new.sensitive)
        and (not text or search.matches(new, is_error_redacted=new.sensitive == old.sensitive))
    ]
    infos.sort(key=attrgetter("sort_key"))
    views = JobViews((), [], len(infos), "more" if limit is not None and len(infos) > limit else None)
    for info in infos[:limit]:
        view = to_job_view(info)
        if view.id in views:  # jobs of different tasks can have the same caller-chosen id
            view = to_job_view(replace(info, key=""))
        views[view.id] = replace(view, reason=None)  # No node is running.
    return views


def _with_marks(info: JobInfo, names: set[str]) -> JobInfo:
    if info.task != SCHEDULE_TASK:
        return info if names <= set(info.sensitive) else replace(info, sensitive=tuple(sorted(names)))
    # A dynamic schedule does not record which of its arguments are sensitive, so all of them are redacted.
    schedule = decode_request(info.params)
    if schedule is None:
        return replace(info, params=NO_PARAMS)
    return replace(info, sensitive=tuple(decode(schedule.record.definition.params)))
