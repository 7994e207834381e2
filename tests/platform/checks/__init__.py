"""The checker. A check is a function of a `History` and `Expectations` that yields findings.

Findings:
    - `lost`: an accepted job never finished, a broadcast missed a node, or a stored job or failed job disappeared. Or
      an accepted message was neither received nor reported as a failed job.
    - `repeated`: a job ran again, or a duplicate of a unique job ran. Or a message was received twice, or was both
      received and reported.
    - `stuck`: a job with messages and children is still unfinished at the end.
    - `cancelled`: a child was cancelled although its parent still waited for it.
    - `dead-letter`: a job that should succeed failed permanently.
    - `early`: a job started before it was due.
    - `late`: a job with `expires` started for the first time more than 4 s after its deadline, and no fault explains
      it.
    - `handler`: an `on_failure` task ran more often than its job had failed; a handler that never runs is `lost`.
    - `revived`: a cancelled job, a paused task or a removed schedule ran.
    - `checkpoint`: a job resumed from an older checkpoint than it had saved.
    - `limit`, `rate`, `order`: a concurrency limit, a limit per host, the slot count of a named queue, a rate limit or
      `in_order` did not hold.
    - `missed`, `doubled`: a schedule stopped, paused for more than 20 s (longer in an outage), or ran twice.
    - `error`: a request got an exception, a wrong result, or no reply within 60 s.
    - `held-up`: an enqueue that does not need the lost owner waited more than 4 s for a lost or frozen backup.
    - `unreported`: a scenario destroyed every copy of some jobs, and the loss is missing from the log or, after a
      fault, from the status or the counter.
    - `history`: a run that the job history lists twice, or that is missing after a graceful deploy.
    - `alarm`: a warning or traceback that the scenario does not explain, such as the death of a node that stopped
      gracefully.
    - `overdue`, `aborted`: a server did not stop or start in time.

Tolerances:
    A job may run again in three cases: its run failed on purpose; its process was killed or frozen during the run or
    within 3 s of its end; or it was still in progress when its drain timeout expired. A run may violate limits and
    ordering only if a process was killed or frozen. A connection that a stopping server closes is not an error. Neither
    is a timeout while the awaited job is postponed as a suspect job. That job must still finish.
    A message may be received again only if one of its receivers ran in a process that was frozen.

    The checks tolerate a busy machine. The test waits for outstanding jobs until no job has finished for 25 s. The rate
    limit check allows jobs to start 2 s late. Warnings about a late event loop or a slow journal are accepted. However,
    the load needs more than one core while new pods start. With less, the owner falls behind and enqueues time out, so
    no other test runs beside the platform test.

Adding a check:
    Record what the check needs with `record("kind", ...)`. Write a function in `checks/` that reads `history["kind"]`
    and yields `Finding` objects, and list it in `CHECKS`. Add a faulty and a correct history to `test_checks.py`.

    `checks/alarms.py` recognizes warnings by their text. When you reword a warning, add the new pattern to
    `checks/alarms.py` and keep the old pattern, because the `upgrade` scenario also reads the logs of the previous
    release.
"""

from . import alarms, delivery, job_history, limits, losses, mail, requests, schedules

CHECKS = (
    delivery.lost_jobs,
    delivery.repeated_jobs,
    delivery.dead_letters,
    delivery.forbidden_runs,
    delivery.late_runs,
    delivery.needless_handlers,
    delivery.lost_checkpoints,
    losses.loss_reports,
    mail.lost_messages,
    mail.repeated_messages,
    mail.stuck_parents,
    mail.cancelled_children,
    job_history.job_history,
    limits.concurrency,
    limits.rates,
    limits.order,
    schedules.periodic_runs,
    schedules.cron_runs,
    requests.errors,
    requests.held_up_enqueues,
    alarms.false_alarms,
    alarms.tracebacks,
)


def check(history, expectations):
    """Run all checks and return their findings, oldest first."""
    findings = [finding for run_check in CHECKS for finding in run_check(history, expectations)]
    return sorted(findings, key=lambda finding: finding.at)
