"""Mutations that each change one source line on which a cluster guarantee depends.

They cover acks, replicas, assignments, takeovers, schedules, broadcasts and replies.
`tests/unit/tooling/test_mutations.py` fails if one of the lines no longer exists.

This module must not import zhero, because a module can be mutated only before it is imported.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True)
class LineMutation:
    """A mutation that replaces one piece of source code.

    Attributes:
        guarantee: The guarantee that the mutation violates, such as "P1".
        file: The module, relative to `zhero`.
        old: The text to replace, which must occur exactly once in the module.
        new: The replacement.
        scenario: The name of the scenario in which the mutation is tried.
    """

    guarantee: str
    file: str
    old: str
    new: str
    scenario: str = "hard"


LINES: dict[str, LineMutation] = {
    # --- the rules of failover ---
    "join: a frozen replica is never merged": LineMutation(
        "P6", "_core.failover.join", "self._imports.join(shard_id, replica, query, now_ms)", "pass", "small"
    ),
    "gate: a conflicting copy is ignored": LineMutation(
        "P9", "_core.failover.gate", "        if current.required:", "        if False:", "small"
    ),
    "drop: a frozen replica is deleted at once": LineMutation(
        "P1", "_core.failover.join", "if CopyState.SETTLED in states or replica.shard.is_blank:", "if True:", "small"
    ),
    "hold: a merge releases no job": LineMutation(
        "P6", "_core.failover.hold_rules", "log.append(HoldEnded(cleared))", "pass", "small"
    ),
    # --- columns ---
    "columns: all jobs of an entry get the key of the first": LineMutation(
        "P1",
        "_model.schema.columns",
        "map(UniqueKey, self.unique,",
        "map(UniqueKey, self.unique[:1] * count,",
        "changing",
    ),
    # --- messages and children ---
    "cleanup: a cancelled suspended job gets no cleanup job": LineMutation(
        "P1", "_core.dispatch.final_entries", "Status.SKIPPED, Status.CANCELLED)", "Status.SKIPPED)", "mail"
    ),
    "cleanup: a job still counts as suspended after a save": LineMutation(
        "P3", "_core.shard.apply.runs", "record.forget_suspension()", "pass", "mail"
    ),
    "mail: an unread message is dropped with its job": LineMutation(
        "P1", "_core.dispatch.unread", "    for letter in kept:", "    for letter in ():", "mail"
    ),
    "mail: a merge drops the letters that only the other copy has": LineMutation(
        "P1", "_core.failover.job_merge", "if added or removed:", "if False:", "mail"
    ),
    "mail: a job that starts afresh keeps the messages that it has read": LineMutation(
        "P2", "_core.dispatch.remains", "MESSAGE_KINDS and letter.id in used:", "MESSAGE_KINDS and False:", "mail"
    ),
    "mail: a cancelled child sends no outcome": LineMutation(
        "P6",
        "_core.dispatch.remains",
        "puts += pack_outcome(log, record, outcome, entry.at_ms)",
        "puts += pack_outcome(log, record, outcome, entry.at_ms) if outcome.status is not Status.CANCELLED else []",
        "mail",
    ),
    "mail: a parcel for a job that has ended is kept": LineMutation(
        "P6",
        "_core.calls.courier",
        "(Refusal.UNKNOWN_JOB, Refusal.PARAMS_INVALID)",
        "(Refusal.PARAMS_INVALID,)",
        "mail",
    ),
    "mail: the end of a parent cancels no child": LineMutation(
        "P6", "_core.dispatch.unread", "now_ms)] if links else []", "now_ms)] if False else []", "mail"
    ),
    "mail: a failed parent cancels its children": LineMutation(
        "P3", "_core.dispatch.remains", "entry.at_ms) if is_final else []", "entry.at_ms)", "mail"
    ),
    "mail: a parent waits for ever for a child of a lost shard": LineMutation(
        "P6", "_core.membership.losses", "abs(wall_ms - at_ms) < LOSS_TTL_MS", "True", "lost children"
    ),
    # --- the order of the queue ---
    "the two shards take turns within one task": LineMutation(
        "P2", "_core.shard.queue", "key in since_ms and since_ms[key] <", "False and since_ms[key] <", "alone"
    ),
    # --- batch tasks ---
    "items that do not fill a call are dropped from the queue": LineMutation(
        "P6",
        "_core.dispatch.primary.batch_items",
        "if rest := taken[full_count:]:",
        "if rest := taken[full_count:-1]:",
        "collecting",
    ),
    # --- overrides of limits ---
    "an older override replaces a newer one": LineMutation(
        "P9",
        "_core.membership.overrides",
        "rank(previous) >= rank(override)",
        "rank(previous) == rank(override)",
        "overridden apart",
    ),
    "the override of a key is not enforced": LineMutation(
        "P2", "_core.shard.limiter", "with_override(limit, overrides.get(pool.key[1]))", "limit", "overridden"
    ),
    # --- P1: an accepted job is never lost ---
    "a merge takes the common jobs for finished": LineMutation(
        "P1",
        "_core.failover.shard_merge",
        "filterfalse(common.__contains__, lineage.origins)",
        "lineage.origins",
        "deaths in parts",
    ),
    "a merge in parts omits the at-most-once jobs": LineMutation(
        "P1", "_core.failover.replica_import", "if jobs := [*shard.live(), *shard.dead]:", "if jobs := []:", "small"
    ),
    "a dead worker's jobs finish as lost": LineMutation(
        "P1",
        "_core.failover.workers",
        "if record.header.once or record.target ==",
        "if True or record.target ==",
        "small",
    ),
    "a stopping node starts jobs that cannot restart": LineMutation(
        "P1", "_core.membership.member_list", "if not is_stopping or self.is_last_chance or", "if True or", "stopping"
    ),
    "an ack counts for later entries too": LineMutation(
        "P1",
        "_core.replication.primary",
        "backup.acked_index = message.last_index",
        "backup.acked_index = log.last_index",
        "far",
    ),
    "a change is confirmed before it is synced": LineMutation(
        "P1", "_core.replication.log", "if synced_index is None or synced_index >= index:", "if True:", "power cuts"
    ),
    "a backup on the same host replaces the sync": LineMutation(
        "P1",
        "_core.replication.ranking",
        "return any(one and other and one != other for one, other in pairs)",
        "return True",
        "power cuts",
    ),
    "the intake is removed before the journal is synced": LineMutation(
        "P1",
        "_core.calls.intake",
        "stored_index = log.journaled_index if log.synced_index is None else log.synced_index",
        "stored_index = log.journaled_index",
        "power cuts with an intake",
    ),
    "a recovery ignores the intake": LineMutation(
        "P1", "_core.engine.recovery", "unread += unread_records(contents, segment)", "pass", "intake"
    ),
    "a recovery adds the jobs of the intake that have finished": LineMutation(
        "P9",
        "_core.journal.intake",
        "return max([0, *positions, *[put.position for put in puts]])",
        "return 0",
        "intake",
    ),
    "a takeover ignores the witnessed records": LineMutation(
        "P1", "_core.replication.backup", "            self.absorb(records)\n", "", "witness"
    ),
    "a restart ignores the witnessed records": LineMutation(
        "P1",
        "_core.engine.recovery",
        "replica.absorb(unread_records(contents, segment))",
        "pass",
        "witness in a blackout",
    ),
    "a witness confirms records that it has not stored": LineMutation(
        "P1", "_core.calls.witness", "replica.witnessed.add(record, self.serial)", "pass", "witness"
    ),
    "a copy without the witnessed records includes them": LineMutation(
        "P1", "_model.schema.copies", "self.included_position < queried.intake_position", "False", "witness"
    ),
    "a job is accepted locally although a member has another disk": LineMutation(
        "P1",
        "_core.calls.intake",
        "if any(member.directory_id != directory_id for member in members.others):",
        "if False:",
        "shared",
    ),
    "a journal that is written again lacks the unchanged jobs": LineMutation(
        "P1", "_core.journal.writer", "for chunk in export_all(shard):", "for chunk in ():", "shared"
    ),
    "backups are chosen without regard to zones": LineMutation(
        "P1", "_core.replication.ranking", "            closeness(member, copies[0]),\n", "", "zones"
    ),
    "a backup does not move to a better member": LineMutation(
        "P1", "_core.replication.ranking", "            lacks_room,\n", "            is_new,\n", "zones"
    ),
    "a durable member in the same zone gets no replica": LineMutation(
        "P1", "_core.replication.ranking", "choice) if durable else None", "choice) if False else None", "zones"
    ),
    "the delayed shard stays on a node without a durable disk": LineMutation(
        "P1", "_core.failover.durable_owner", "self._handoffs.hand_off(log, sender, now_ms)", "pass", "zones"
    ),
    "a snapshot chunk is not applied": LineMutation(
        "P1", "_core.replication.backup", "import_chunk(replica.shard, message.chunk)", "pass", "deaths"
    ),
    "entries are not applied to a replica": LineMutation(
        "P1", "_core.replication.backup", "            replica.shard.apply(entry)", "            pass", "deaths"
    ),
    "a dead backup still counts": LineMutation(
        "P1",
        "_core.replication.primary",
        "gone = [incarnation for incarnation in backups if incarnation not in self._member_list]",
        "gone = []",
    ),
    "a takeover merges no jobs": LineMutation(
        "P1",
        "_core.failover.replica_import",
        "item.job_count += item.merge.add(chunk, now_ms)",
        "pass",
        "deaths",
    ),
    "the best replica does not take over": LineMutation(
        "P1", "_core.failover.takeover", "if winner == local:", "if False:", "deaths"
    ),
    "a takeover claims entries that its replica lacks": LineMutation(
        "P1", "_core.shard.snapshot", "max(last_index, lineage.known.get(log_id, 0))", "last_index + 1_000", "far"
    ),
    "a handoff chunk is dropped": LineMutation(
        "P1", "_core.failover.offers", "merge.add(chunk, now_ms)", "pass", "calm"
    ),
    "the jobs of a dead worker are not requeued": LineMutation(
        "P1", "_core.failover.workers", "log.append(Orphaned(requeued, killed))", "pass", "deaths"
    ),
    "an enqueue is accepted before it is replicated": LineMutation(
        "P1",
        "_core.replication.log",
        "if not waiters and self._index_for(replica_count, must_be_durable) >= self.shard.last_index:",
        "if True:",
        "far",
    ),
    "a job starts before it is replicated": LineMutation(
        "P1",
        "_core.replication.log",
        "queue.release_committed(self.commit_index)",
        "queue.release_committed(lambda replica_count: self.shard.last_index)",
        "far",
    ),
    "a dead primary triggers no takeover": LineMutation(
        "P1", "_core.failover.placement", "self.takeover.start(shard_id, now_ms)", "pass", "deaths"
    ),
    "a promoted backup imports no jobs": LineMutation(
        "P1",
        "_core.failover.offers",
        "chain(export_all(shard, chunk_bytes), (export_schedules(shard),))",
        "(export_schedules(shard),)",
        "calm",
    ),
    # --- P2: without a fault, every job starts once ---
    "a recovery query gets an empty reply": LineMutation(
        "P2",
        "_core.dispatch.worker.primary_changes",
        "assignments = self._assignments.list_for_shard(shard_id)",
        "assignments = []",
        "deaths",
    ),
    "a recovery query omits the local assignments": LineMutation(
        "P2", "_core.failover.recovery_query", "self._assignments.list_for_shard(shard_id)", "[]", "deaths"
    ),
    "a report is forgotten before it is acknowledged": LineMutation(
        "P2",
        "_core.dispatch.worker.runs",
        "                unacked[report.job] = assignment",
        "                pass",
        "far",
    ),
    "an at-most-once job is requeued": LineMutation(
        "P2",
        "_core.failover.workers",
        "if record.header.once or record.target == worker or is_superseded",
        "if record.target == worker or is_superseded",
        "deaths",
    ),
    "returning an unstarted job costs an attempt": LineMutation(
        "P2", "_core.shard.apply.runs", "        record.attempt -= 1\n", "", "calm"
    ),
    "a node with unconfirmed membership starts jobs": LineMutation(
        "P2",
        "_core.replication.readiness",
        "return Blocker.STALL if self._stated and Blocker.STALL in self._stated else None",
        "return None",
    ),
    "an owner resumes immediately after a blocked loop": LineMutation(
        "P2", "_core.failover.placement", "self.rejoin.verify(log, now_ms)", "pass", "late"
    ),
    "the runs of a rejoined worker are started again": LineMutation(
        "P2", "_core.failover.workers", "    if current is not None:", "    if False:"
    ),
    # --- P3: no job starts early ---
    "a takeover uses the wrong clock offset": LineMutation(
        "P3", "_core.failover.replica_import", "chunk.shifted(item.clock_offset_ms)", "chunk.shifted(-20_000)"
    ),
    "a promoted backup uses the wrong clock offset": LineMutation(
        "P3", "_core.failover.offers", "chunk.shifted(self.clock_offset_ms)", "chunk.shifted(-20_000)", "calm"
    ),
    "omitted arguments are not read from the replica": LineMutation(
        "P3", "_core.dispatch.worker.acceptance", "message.omits_params and not", "False and not", "batched"
    ),
    "a wake ends the delay of other jobs": LineMutation(
        "P3", "_core.calls.job_calls", "Due([call.job],", "Due([*log.shard.jobs.delayed] or [call.job],", "woken"
    ),
    "a wake ignores its attempt": LineMutation(
        "P3", "_core.calls.job_calls", "attempt in (0, record.attempt) and can_wake", "can_wake", "stepping"
    ),
    "an append from an earlier run is accepted": LineMutation(
        "P9", "_core.calls.job_calls", "if call.attempt not in (0, record.attempt):", "if False:", "stepping"
    ),
    "an append is not compared with the record": LineMutation(
        "P3", "_core.calls.job_calls", "return has_overlap and call.state.startswith(", "return True or (", "diverging"
    ),
    "an append repeats its overlap": LineMutation(
        "P3", "_core.calls.job_calls", "added = call.state[stored - call.offset :]", "added = call.state", "stepping"
    ),
    "a resent append cuts the record": LineMutation(
        "P9",
        "_core.calls.job_calls",
        "            elif size > (stored := len(record.checkpoint)):\n",
        "            elif size < (stored := len(record.checkpoint)):\n"
        "                log.append(CheckpointSaved(call.job, record.checkpoint[:size]))\n"
        "            elif size > stored:\n",
        "stepping",
    ),
    "any step resets the count of deaths": LineMutation(
        "P1", "_core.shard.shard", "now_ms) >= self.limits.crash_delay_ms", "now_ms) >= 0", "killing"
    ),
    # --- P4: one occurrence per period ---
    "an occurrence number is reused": LineMutation(
        "P4",
        "_core.dispatch.schedules.scheduler",
        "        number, shard = schedule.number + 1, self._log.shard\n",
        "        number, shard = schedule.number + (schedule.number % 4 > 0), self._log.shard\n",
    ),
    "merging two schedules keeps the lower number": LineMutation(
        "P4", "_core.failover.schedule_merge", "ahead = max(sides", "ahead = min(sides"
    ),
    "schedules are not taken over": LineMutation(
        "P4",
        "_core.failover.replica_import",
        "chain(export_all(item.shard), (export_schedules(item.shard),))",
        "export_all(item.shard)",
        "deaths",
    ),
    "a cron time is skipped after each occurrence": LineMutation(
        "P4",
        "_core.dispatch.schedules.cron_scheduler",
        "self.schedule_after(spec, latest or done_until_ms, now_ms)",
        "self.schedule_after(spec, self._calendar.next_time(spec, latest or done_until_ms) or done_until_ms, now_ms)",
        "calendar",
    ),
    "a cron occurrence does not wait for the previous one": LineMutation(
        "P4",
        "_core.dispatch.schedules.cron_scheduler",
        'next_time_ms = calendar.next_time(spec, latest) if spec.scope == "all" else None',
        "next_time_ms = calendar.next_time(spec, latest)",
        "calendar",
    ),
    "cron uses the engine clock as the wall clock": LineMutation(
        "P4",
        "_core.dispatch.schedules.cron_scheduler",
        "self._time = time",
        "self._time = time = Time()",
        "calendar",
    ),
    "plan() restarts an unchanged schedule": LineMutation(
        "P9",
        "_core.shard.schedule_rules",
        "        return _upsert(stored, wanted, now_ms)",
        "        return _upsert(None, wanted, now_ms)",
        "changing",
    ),
    # --- P5: a broadcast runs on each member ---
    "a broadcast omits a member": LineMutation(
        "P5",
        "_core.dispatch.primary.fanout",
        "(targets if can_run else skipped).append(incarnation)",
        "(targets if can_run and not targets else skipped).append(incarnation)",
        "calm",
    ),
    "a broadcast does not finish with its last child job": LineMutation(
        "P5", "_core.dispatch.primary.fanout", "if children is not None and not children.pending:", "if False:", "calm"
    ),
    # --- P6: the cluster recovers by itself ---
    "two owners meet, and neither steps down": LineMutation(
        "P6", "_core.failover.placement", "self.handoffs.hand_off(log, owner, now_ms)", "pass"
    ),
    "a new owner does not announce itself": LineMutation(
        "P6",
        "_core.failover.owner",
        "            self.announce()\n        self._needs_announcement = False",
        "            pass\n        self._needs_announcement = False",
    ),
    "a returning primary sends no recovery query": LineMutation(
        "P6",
        "_core.failover.rejoin",
        "if log.role is Role.VERIFYING and self._majority.has_lease and not self._queries.is_in_progress(log.id):",
        "if False:",
    ),
    "a shard is not served again after a failed handoff": LineMutation(
        "P6",
        "_core.failover.handoff",
        "            log.become(Role.VERIFYING)\n            return\n",
        "            return\n",
    ),
    "the ranking of owners is reversed": LineMutation(
        "P6",
        "_core.failover.owner",
        "return self._rank(shard_id) < self._rank(other)",
        "return self._rank(shard_id) > self._rank(other)",
    ),
    "an answered offer keeps its slots": LineMutation(
        "P6",
        "_core.dispatch.worker.acceptance",
        "offered_count = flow_control.offered.pop(sender, 0)",
        "offered_count = flow_control.offered.get(sender, 0)",
        "calm",
    ),
    "a job with a key gets no turn": LineMutation(
        "P1", "_core.shard.ready", "self._shared.push_to_group(work, priority, job, group)", "pass", "limited"
    ),
    "an announcement is repeated for ever": LineMutation(
        "P6", "_core.membership.verdicts", "                del self._verdicts[key]", "                pass", "rough"
    ),
    "a window update is not sent": LineMutation(
        "P6",
        "_core.dispatch.worker.flow_control",
        "                self._effects.send_reliable(primary, WindowUpdate(None, self.pool.name))",
        "                pass",
        "calm",
    ),
    "a lost assignment is never checked": LineMutation(
        "P6",
        "_core.dispatch.primary.assignment_checks",
        "if previous.get((log.id, record.job)) == record.attempt:",
        "if False:",
    ),
    "a takeover does not requeue the jobs of dead workers": LineMutation(
        "P6",
        "_core.failover.workers",
        "if worker not in context.members and only_node in (None, worker.node):",
        "if False:",
    ),
    "a successor does not announce that a shard moved": LineMutation(
        "P6", "_core.failover.offers", "context.broadcast(moved)", "pass", "calm"
    ),
    "a successor does not confirm a handoff": LineMutation(
        "P6",
        "_core.failover.offers",
        "self._context.effects.send_reliable(sender, HandoffAccepted(shard_id, into))",
        "pass",
        "calm",
    ),
    # --- P7: replies are true ---
    "a replication timeout gets no reply": LineMutation(
        "P7", "_core.calls.replies", "self.send(caller, _timed_out(answer))", "pass", "unreplicated"
    ),
    "a member that died during a query is not named": LineMutation(
        "P7",
        "_core.calls.gather",
        "query.unreachable.append(name)",
        "pass",
        "deaths",
    ),
    "an unknown job is reported as cancelled": LineMutation(
        "P7",
        "_core.calls.routing",
        "self._reply(request.caller, ActionResult(False, is_unknown_job=True, is_in_doubt=is_in_doubt))",
        "self._reply(request.caller, ActionResult(True))",
        "alone",
    ),
    "waiters are dropped when a job moves": LineMutation(
        "P7",
        "_core.calls.calls",
        "self._handlers.jobs.route(caller, CancelJob(job, is_resent=True) if cancel else AwaitResult(job), now_ms)",
        "pass",
    ),
    "a caller that waits for the next run of a periodic task is refused": LineMutation(
        "P7",
        "_core.dispatch.waiters",
        "        gone = [job for job in self.upcoming if",
        "        [self.handle_moved(job) for job in self.upcoming]\n        gone = [job for job in self.upcoming if",
        "alone",
    ),
    # --- P9: older state never overrides newer state ---
    "the gate admits a superseded primary": LineMutation(
        "P9", "_core.failover.fencing", "if shard_id not in moves.destinations or", "if True or", "late"
    ),
    "a merge forgets which jobs have finished": LineMutation(
        "P9",
        "_core.failover.reconcile",
        "self._finished_here = {job for job in known if job not in shard}",
        "self._finished_here = set()",
        "absent",
    ),
    "a takeover is not remembered": LineMutation(
        "P9", "_core.failover.shard_merge", "self._transfers.finish(known)", "Chunk()", "absent"
    ),
    "the older copy of a job wins": LineMutation(
        "P9", "_core.failover.job_merge", "not _is_newer(record, local)", "not _is_newer(local, record)", "absent"
    ),
    # --- limits ---
    "an assignment needs no free permit": LineMutation(
        "P3", "_core.shard.limiter", "if not pool.has_permit(lane.work_class, self._now_ms):", "if False:", "limited"
    ),
    "a job that waits for a retry is overtaken": LineMutation(
        "P3", "_core.shard.limiter", "        if not will_retry:", "        if True:", "limited"
    ),
    "a released permit is not reused": LineMutation(
        "P1", "_core.shard.limiter", "admitted += self._admit_waiting(pool)", "pass", "limited"
    ),
    "rate limits are not enforced": LineMutation(
        "P3", "_core.shard.permits", "self.next_start_us = self._base_us(now_ms) + self.interval_us", "pass", "limited"
    ),
    "a new owner loses the rate limiter state": LineMutation(
        "P3", "_core.shard.limiter", "if pool.limit.name != ALL_TASKS:", "if False:", "limited"
    ),
    # --- workflows ---
    "a step does not wait for its dependencies": LineMutation(
        "P3",
        "_core.dispatch.workflows.graph",
        "if number and not (self.blocked[number] or ",
        "if number and not (",
        "flowing",
    ),
    "a workflow misses the success of a step": LineMutation(
        "P1",
        "_core.shard.apply.runs",
        "    shard.steps.update(record)\n    close_batch(shard)\n",
        "    close_batch(shard)\n",
        "flowing",
    ),
    "a cleanup step does not wait for the other steps": LineMutation(
        "P3",
        "_core.dispatch.workflows.graph",
        "or number in self.cleanups or self.has_ended",
        "or self.has_ended",
        "flowing",
    ),
    "a step for failures runs after a success": LineMutation(
        "P3", "_core.dispatch.workflows.graph", "has_failed = self.has_failed()", "has_failed = True", "flowing"
    ),
    "a failed workflow never finishes": LineMutation(
        "P1",
        "_core.dispatch.workflows.runner",
        "                self._fail(log, graph, now_ms)",
        "                pass",
        "flowing",
    ),
    # --- named queues, limits per host, expiry and failure handlers ---
    "the queue that a caller chose is ignored": LineMutation(
        "P3",
        "_model.rules.policies",
        "if header.has_own_queue or task not in policies",
        "if task not in policies",
        "routed",
    ),
    "a pool accepts one job too many": LineMutation(
        "P3",
        "_core.dispatch.worker.capacity",
        "pools.count(pool.name) - offered",
        "pools.count(pool.name) - offered + 1",
        "routed",
    ),
    "in_order runs the newest job first": LineMutation(
        "P2",
        "_core.shard.fifo",
        "(-priority, *age, job)",
        "(-priority, *[-part for part in (*age, job)], job)",
        "limited",
    ),
    "a limit per host counts only one node": LineMutation(
        "P3", "_core.dispatch.primary.workers", 'limit.per == "host" and', "False and", "routed"
    ),
    "a deadline counts from the enqueue time": LineMutation(
        "P3", "_model.schema.records", "self.enqueued_at_ms + header.due_after_ms +", "self.enqueued_at_ms +", "routed"
    ),
    "a deadline is extended for the worker": LineMutation(
        "P3",
        "_core.dispatch.primary.run_batches",
        "expires_at_ms - now_ms if",
        "expires_at_ms - now_ms + 60_000 if",
        "routed",
    ),
    "a failed job gets no handler job": LineMutation(
        "P1",
        "_core.dispatch.primary.dispositions",
        "append_final(log, MarkedFailed(job, outcome, now_ms))",
        "log.append(MarkedFailed(job, outcome, now_ms))",
        "routed",
    ),
    "a cancelled job gets a handler job": LineMutation(
        "P3", "_core.dispatch.final_entries", " if item[1].status is Status.LOST]", "]", "routed"
    ),
}


class OutdatedMutation(LookupError):
    """An error raised when a mutation no longer matches the code."""


def mutated_source(mutation: LineMutation) -> tuple[Path, str]:
    """Return the path of the mutated file and its mutated source.

    Raises:
        OutdatedMutation: The text to replace does not occur exactly once.
    """
    file = ROOT / "zhero" / f"{mutation.file.replace('.', '/')}.py"
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    count = text.count(mutation.old)
    if count != 1:
        raise OutdatedMutation(
            f"mutation no longer applies: {mutation.old.strip()!r} occurs {count} times in zhero.{mutation.file}"
        )
    return file, text.replace(mutation.old, mutation.new)


class _MutatingImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """An import hook that loads one module from mutated source."""

    def __init__(self, name: str, file: Path, text: str) -> None:
        self._name, self._file, self._text = name, file, text

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._name:
            return None
        return importlib.util.spec_from_file_location(fullname, self._file, loader=self)  # type: ignore[arg-type]

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self._text, str(self._file), "exec"), module.__dict__)


def install_mutation(mutation: LineMutation) -> None:
    """Make the next import of the module use the mutated source. The module must not have been imported yet."""
    file, text = mutated_source(mutation)
    name = f"zhero.{mutation.file}"
    assert name not in sys.modules, f"{name} is already imported"
    sys.meta_path.insert(0, _MutatingImporter(name, file, text))
