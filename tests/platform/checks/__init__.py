"""The checker. A check is a function of a `History` and `Expectations` that yields findings."""

from . import alarms, delivery, job_history, limits, losses, requests, schedules

CHECKS = (
    delivery.lost_jobs,
    delivery.repeated_jobs,
    delivery.dead_letters,
    delivery.forbidden_runs,
    delivery.late_runs,
    delivery.needless_handlers,
    delivery.lost_checkpoints,
    losses.loss_reports,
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
