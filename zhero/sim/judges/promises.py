"""Checks every run at the moment that it starts: whether it may run, when, and how often (P2, P3).

- A job never runs if it was not enqueued, was refused, or was confirmed as cancelled.
- A job runs with the task and arguments that were enqueued, and not before its due time. The primary measures a delay
  on its own clock, so the delay may be short by the clock drift, and by more if the job moves to another primary.
- A job starts once, and again only after a retry, a snooze or a revival. Any other start needs an exemption: its worker
  or one of its primaries was recently killed, stalled, cut off or declared dead. Without an exemption, the fencing
  token (epoch, attempt) also increases with each run.
- An at-most-once job has only three exemptions: a disk lost data, a primary restarted from its journal without reaching
  its peers, or an operator retried the job while it was in doubt.
- A caller-chosen id, or the id of an at-most-once job, may be reused once it has expired or been evicted.
- A job finishes once, with the same exemptions as for starts.
- A retry is caused by the report of the current attempt, never by an older report.
"""

from __future__ import annotations

from collections import Counter

from ...core.limits import PROFILES, Limits
from ...core.schema.facts import JobRetried
from ...core.schema.values import Run
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, text
from .accounts import Account, Accounts, Asked, goes_on
from .troubles import Troubles

SHORTLY_US = 8_000_000
"""The maximum duration of a takeover."""
_MILLION = 1_000_000
_ROUNDED_US = 2_000


def shortly_us(scene: Scene) -> int:
    """Return how long a fault can continue to affect runs: the time to detect it plus the time for a takeover."""
    profile = PROFILES[scene.profile]
    return SHORTLY_US + 1000 * (profile.silence_ms + profile.ping_ms)


class Promises:
    """A checker that verifies that jobs run unaltered, on time and no more often than allowed (P2, P3)."""

    def __init__(
        self, accounts: Accounts, troubles: Troubles, scene: Scene, limits: Limits, seen: Counter[str]
    ) -> None:
        self._accounts = accounts
        self._limits = limits
        self._troubles = troubles
        self._drift_ppm = scene.drift_ppm
        self._seen = seen
        self._shortly_us = shortly_us(scene)

    def on_begin(self, account: Account | None, run: Run, node: Node, homes: list[Node], at_us: int) -> None:
        """Check a starting run. Call this before the run is recorded in the job's history.

        Raises:
            InvariantViolation: The run must not start, or differs from what was enqueued.
        """
        if account is None:
            raise BrokenPromise("P3: a job started that was never enqueued", run.job)
        self._check_content(account, run, node)
        if any(not self._accounts.jobs[step].has_succeeded for step in account.needs):
            raise BrokenPromise("P3: a workflow step started before its dependencies succeeded", run.job)
        if account.asked and not account.pending and not account.accepted_us:
            raise BrokenPromise("P3: a refused job started", run.job)
        why = self._why_not(account, run, node, at_us)
        if why.startswith("P2") and self._is_id_forgotten(account, account.ran[-1].ended_us, at_us):
            self._seen["job repeated after its id expired"] += 1
        elif why:
            if why.startswith("P2") and run.header.once and not self._may_repeat_once(account, [node, *homes]):
                raise BrokenPromise(f"{why} on {node.place}, but it may run at most once", run.job)
            excuse = self.excuse(account, [node, *homes])
            if not excuse:
                raise BrokenPromise(f"{why} on {node.place}, without any fault", run.job)
            if why.startswith("P2") and self._is_well_kept(account):
                raise BrokenPromise(f"{why} on {node.place}, although its previous worker is healthy", run.job)
            if why.startswith("P2") and self._is_recorded(account):
                raise BrokenPromise(f"{why} on {node.place}, although a journal had recorded its completion", run.job)
            self._seen[f"exempt: {why.partition(',')[0]}"] += 1
        if not account.ran and account.acceptor is not None and account.acceptor is not node:
            self._seen["job ran elsewhere"] += 1

    def _may_repeat_once(self, account: Account, homes: list[Node]) -> bool:
        """Return whether a second run of an at-most-once job has an exemption."""
        last = account.ran[-1]
        since_us = account.accepted_us or account.ran[0].at_us
        if account.revival_asked_us > 0 or self._troubles.remains.lost_since(since_us):
            return True
        if any(one.lost_its_disk and one.ended_us >= since_us for one in self._troubles.processes):
            return True  # the failed journal lacks its tail, which recorded the node that continued the job
        concerned = (*homes, last.node, *last.homes)
        back = [one for one in concerned if one.disk is not None and one.began_us > account.held_us]
        others = [one for one in self._troubles.processes if not one.is_over]
        return any(self._troubles.met_us(one, other) > last.at_us for one in back for other in others if other != one)

    def _is_well_kept(self, account: Account) -> bool:
        """Return whether the job's last worker is alive, and the only faults since were isolated deaths of others."""
        last = account.ran[-1]
        since_us = min(account.accepted_us or last.at_us, last.at_us) - self._shortly_us
        return not last.node.notes.left and self._troubles.only_mended_deaths(last.node, since_us)

    def _is_recorded(self, account: Account) -> bool:
        """Return whether a journal stored the job's completion, and the only faults since were clean blackouts."""
        last, troubles = account.ran[-1], self._troubles
        if not last.ended_us or goes_on(last.report):
            return False
        for at_us, is_told in ((account.told_us, True), (account.recorded_us, False)):
            if at_us < last.ended_us or not troubles.only_blackouts(at_us - self._shortly_us):
                continue
            # If a caller received the result, the backups have it too. Otherwise a node that took over may not.
            if troubles.remains.took_over_us < at_us or (is_told and self._accounts.backups(account)):
                return True
        return False

    def on_end(self, account: Account) -> None:
        """Check that a job that was just announced as finished had not finished before.

        Raises:
            InvariantViolation: The job finished twice without an exemption.
        """
        if len(account.ended) < 2:
            return
        last, before = account.ended[-1], account.ended[-2]
        if (last.fact.attempt, last.fact.status) == (before.fact.attempt, before.fact.status):
            return  # two nodes that both acted as primary received the same report
        again = account.revival_asked_us >= before.at_us or self._asked_anew(account, before.at_us)
        again = again or account.is_revived_for(end.at_us for end in account.ended)
        is_round = account.number > 0 or any(ran.run.number for ran in account.ran[-1:])
        again = again or (is_round and self._is_forgotten(account, before.at_us))
        again = again or self._is_id_forgotten(account, before.at_us, last.at_us)
        # A fault that exempts the second start also exempts the second completion. Look back to the earlier run,
        # because its report may have arrived after the second start.
        since_us = min([before.at_us, *(run.at_us for run in account.ran[-2:])])
        if not again and not self.excuse(account, [last.node, before.node], since_us):
            raise BrokenPromise(f"P2: a job finished twice, the second time on {last.node.place}", account.job)

    def on_retried(self, node: Node, fact: JobRetried) -> None:
        """Check that the failure in a retry event matches the report of that attempt.

        Raises:
            InvariantViolation: No run with that attempt number ended with that failure.
        """
        if any((fact.job, fact.attempt) in it.executor.never_started for it in self._troubles.processes):
            return  # the report is about a run that was interrupted before it started, so it has no entry here
        account = self._accounts.jobs.get(fact.job)
        runs = [ran for ran in account.ran if ran.run.attempt == fact.attempt] if account is not None else []
        if runs and runs[0].run.number and self._troubles.two_owners_us >= runs[0].at_us:
            return  # two owners started the same occurrence, and each numbers its attempts independently
        if runs and all(ran.report is None or ran.report.outcome.failure != fact.failure for ran in runs):
            what = f"P2: {node.place} applied the report of another run to attempt {fact.attempt}"
            raise BrokenPromise(what, fact.job)

    def excuse(self, account: Account, others: list[Node], least_us: int = 1 << 60) -> str:
        """Describe a fault that affected a node involved with the job, or return an empty string.

        The search starts shortly before the job's last run, or shortly before `min_us` if that is earlier.
        """
        concerned = dict.fromkeys([*others, *account.places])
        since_us = account.accepted_us
        if account.ran:
            last = account.ran[-1]
            since_us = last.at_us
            concerned.update(dict.fromkeys([last.node, *last.homes]))
            if not (last.homes or account.parent):  # the primary may have died before the run started
                concerned.update(dict.fromkeys(one for one in self._troubles.processes if one.is_over))
            notes = last.node.notes
            # A node that missed its shutdown deadline does not resend lost reports.
            heard_us = notes.left_us - (self._shortly_us if notes.hurried else 0)
            is_late = last.ended_us >= heard_us or account.job in last.node.executor.unheard
            cut_short = not last.ended_us or (notes.left and is_late)
            if cut_short and (last.node.is_over or notes.left):
                return f"{last.node.place} exited during the run"
        if account.parent in self._accounts.jobs:
            concerned.update(dict.fromkeys(self._accounts.jobs[account.parent].places))
        since_us = min(since_us, least_us) - self._shortly_us
        if self._troubles.two_owners_us >= since_us and self._troubles.explains_two_owners(since_us):
            return "there were two owners"
        return self._troubles.excuse(concerned, since_us)

    # --- content of a run ---------------------------------------------------------------------------------------------

    def _check_content(self, account: Account, run: Run, node: Node) -> None:
        header = run.header
        if run.header.task != account.task:
            raise BrokenPromise(f"P3: task {account.task} was enqueued, but {header.task} started", run.job)
        if header.task not in node.notes.specs and not node.notes.changed_us:
            raise BrokenPromise(f"P3: {header.task} started on {node.place}, which does not have that task", run.job)
        asked = self._asked(account)
        if asked and all(run.params != one.params for one in asked):
            raise BrokenPromise(f"P3: arguments {text(asked[0].params)} were changed to {text(run.params)}", run.job)
        if asked and all(header.carried != one.call.carried for one in asked):
            raise BrokenPromise(f"P3: headers {asked[0].call.carried} were changed to {header.carried}", run.job)
        if asked and all(one.call.priority not in (None, header.priority) for one in asked):
            raise BrokenPromise(f"P3: priority {asked[0].call.priority} was changed to {header.priority}", run.job)
        charged = run.attempt > 1 and not account.ran and account.accepted_us > 0
        if charged and not self._troubles.any(account.accepted_us - self._shortly_us) and not self._troubles.ended:
            raise BrokenPromise(f"P2: the first run is attempt {run.attempt}, without any fault", run.job)
        if run.attempt < 1 or run.tries < 1 or run.tries > run.attempt:
            raise BrokenPromise(f"P3: inconsistent counters: attempt={run.attempt} tries={run.tries}", run.job)

    def _asked(self, account: Account) -> list[Asked]:
        """Return the enqueue calls of a job or, for a child job, those of its broadcast."""
        parent = self._accounts.jobs.get(account.parent)
        return account.asked or (parent.asked if parent is not None else [])

    # --- permission to start ------------------------------------------------------------------------------------------

    def _why_not(self, account: Account, run: Run, node: Node, at_us: int) -> str:
        """Return the rule that this start breaks unless it has an exemption, or an empty string."""
        early_us = self._early_us(account, at_us)
        if early_us > 0:
            raise BrokenPromise(f"P3: a job started {early_us // 1000} ms early on {node.place}", run.job)
        if not account.ran:
            cancelled = account.cancelled_us and not self._asked_anew(account, account.cancelled_us)
            return "P7: a job started after its cancellation was confirmed," if cancelled else ""
        last = account.ran[-1]
        if account.revival_asked_us >= last.at_us or self._asked_anew(account, last.ended_us or at_us):
            return ""
        if account.is_revived_for([*(ran.at_us for ran in account.ran), at_us]):
            return ""
        if run.number and self._is_forgotten(account, last.at_us):
            return ""
        if not last.ended_us:
            return "P2: a job started while it was running,"
        if not goes_on(last.report):
            return "P2: a job started again after it finished,"
        if account.cancelled_us > last.at_us:
            return "P7: a job started again after its cancellation was confirmed,"
        if (run.epoch, run.attempt) <= last.fence:
            return f"P2: the fencing token did not increase from {last.fence} to {(run.epoch, run.attempt)},"
        if at_us - last.ended_us < self._least_us(max(1, last.report.delay_ms if last.report else 0)):
            return "P3: a job was retried too early,"
        return ""

    def _is_forgotten(self, account: Account, at_us: int) -> bool:
        """Return whether the job's schedule may have been lost since `at_us`.

        A new schedule derives its occurrence numbers from the clock, so it may repeat one.
        """
        if self._troubles.remains.everywhere:
            return False
        if any(not one.is_over and 0 <= one.joined_us <= at_us for one in self._troubles.processes):
            homes = [home for ran in account.ran if ran.at_us <= at_us for home in ran.homes]
            return not self._accounts.backups(account) and all(home.is_over for home in homes)
        return True

    def _is_id_forgotten(self, account: Account, ended_us: int, at_us: int) -> bool:
        """Return whether the cluster may have forgotten a deduplicated id, by expiry or eviction.

        A returning primary can then bring the job back.
        """
        once = any(ran.run.header.once for ran in account.ran)
        if not ended_us or not (once or any(one.call.keyed for one in account.asked)):
            return False
        since = sum(1 for one in self._accounts.jobs.values() if one.ended and one.ended[-1].at_us >= ended_us)
        return since >= self._limits.ids_max_count or at_us - ended_us >= self._least_us(self._limits.id_ttl_ms)

    def _early_us(self, account: Account, at_us: int) -> int:
        """Return how early a start at `at_us` is, allowing for clock drift. A result of 0 or less means on time."""
        asked = self._asked(account)
        early_us = min((one.at_us + self._least_us(one.call.delay_ms) - at_us for one in asked), default=0)
        # Each new primary converts timestamps to its own clock, using an offset that may be out of date.
        whole = self._accounts.jobs.get(account.parent, account)
        return early_us - whole.moved_count * 2 * self._drift_ppm * at_us // _MILLION

    def _least_us(self, span_ms: int) -> int:
        """Return the shortest true time that any node's clock can measure as `duration_ms`."""
        return max(0, span_ms * 1000 * _MILLION // (_MILLION + self._drift_ppm) - _ROUNDED_US)

    def _asked_anew(self, account: Account, since_us: int) -> bool:
        """Return whether the id may denote a second job, enqueued after the first one may have been forgotten."""
        asked = self._asked(account)
        if len(asked) < 2:
            return False
        if asked[-1].at_us >= since_us - SHORTLY_US:
            return True
        return not asked[0].call.keyed and any(one.node is not asked[0].node for one in asked)
