"""The checks of a Celery application when its node starts: what cannot work, and what has no effect."""

import logging
from typing import Any

from zhero._system.errors import ConfigError

from . import schedules
from .contract import TESTED_VERSIONS, celery, defaults, signals
from .extensions import ignored_boot_steps, refuse_strategy
from .moving import has_moved_queues, has_zhero_broker
from .options import executor_of

_IGNORED_PREFIXES = ("worker_", "broker_", "event_", "control_queue_", "beat_")
_IGNORED_SETTINGS = (
    "task_send_sent_event",
    "task_queue_max_priority",
    "task_default_delivery_mode",
    "task_default_queue_type",
    "task_create_missing_queue_type",
)
_EFFECTIVE_SETTINGS = (
    "broker_url",
    "broker_write_url",
    "broker_pool_limit",
    "broker_pool_acquire_timeout",
    "beat_schedule",
    "beat_scheduler",
    "beat_cron_starting_deadline",
    "worker_concurrency",
    "worker_disable_rate_limits",
    "worker_deduplicate_successful_tasks",
)
_CHILD_SETTINGS = ("worker_max_tasks_per_child", "worker_max_memory_per_child")
_LOG_SETTINGS = (
    "worker_hijack_root_logger",
    "worker_log_color",
    "worker_log_format",
    "worker_log_datefmt",
    "worker_task_log_format",
    "worker_task_log_datefmt",
)
_UNSENT_SIGNALS = ("heartbeat_sent", "task_unknown", "task_rejected")
_LOG_SIGNALS = ("setup_logging", "after_setup_logger", "after_setup_task_logger")
_BEAT_SIGNALS = ("beat_init",)


def check(app: Any) -> None:
    """Raise `ConfigError` if the application cannot run on zhero, and log each task that cannot."""
    if not (has_zhero_broker(app) or has_moved_queues(app)):
        raise ConfigError(
            'the Celery application sends its tasks to another broker: set broker_url = "zhero://" (the variable '
            "CELERY_BROKER_URL overrides it), or call zhero.celery.move_queues"
        )
    if not isinstance(app.conf.get("zhero_beat"), bool | None):
        raise ConfigError(f"zhero_beat={app.conf.zhero_beat!r}: expected True or False")
    is_undecided = app.conf.beat_schedule and has_zhero_broker(app) and app.conf.get("zhero_beat") is None
    if is_undecided and not schedules.runs_schedule(app):
        raise ConfigError(
            "the application has beat_schedule and a scheduler of its own: set zhero_beat = False and keep `celery "
            "beat` running, or set zhero_beat = True to let zhero run beat_schedule"
        )
    if app.conf.task_protocol != 2:
        raise ConfigError("zhero supports only Celery's task_protocol = 2: remove the setting")
    if has_zhero_broker(app) and str(app.conf.result_backend).startswith("rpc"):
        raise ConfigError("the result backend rpc:// needs a broker: choose another one, such as a database")
    for task in app.tasks.values():
        try:
            refuse_strategy(task)
        except ConfigError as error:  # Only the jobs of this task fail.
            logging.getLogger("zhero").error("! %s", error)


def without_effect(app: Any, *, runs_schedule: bool, has_celery_logging: bool) -> list[str]:
    """Describe the application's settings, options and signal receivers that have no effect on zhero."""
    tasks = [task for name, task in app.tasks.items() if not name.startswith("celery.")]
    in_threads = [task for task in tasks if executor_of(task) == "thread"]
    effective = _effective_settings(
        app, has_celery_logging=has_celery_logging, has_children=len(in_threads) < len(tasks)
    )
    found = _ignored_settings(app, effective, runs_schedule=runs_schedule)
    unsent = (*_UNSENT_SIGNALS, *(() if has_celery_logging else _LOG_SIGNALS), *(_BEAT_SIGNALS * runs_schedule))
    found += [f"the signal {name}" for name in unsent if getattr(signals, name).receivers]
    if steps := ignored_boot_steps(app):
        found.append(f"the boot steps {', '.join(steps)} (move their code to worker_process_init or worker_ready)")
    if limited := [task.name for task in in_threads if task.time_limit or task.soft_time_limit]:
        found.append(f"the time limits of tasks that run in threads ({', '.join(limited[:5])})")
    return found


def _effective_settings(app: Any, *, has_celery_logging: bool, has_children: bool) -> set[str]:
    """Return the settings of Celery's worker, broker and beat that zhero applies."""
    effective = set[str](_EFFECTIVE_SETTINGS)
    if has_celery_logging:
        effective.update(_LOG_SETTINGS)
    if has_children:
        effective.update(_CHILD_SETTINGS)
    if app.conf.worker_pool == "threads":
        effective.add("worker_pool")
    return effective


def _ignored_settings(app: Any, effective: set[str], *, runs_schedule: bool) -> list[str]:
    """Return the settings that the application has changed, although zhero does not apply them."""
    return [
        name
        for name, default in defaults.DEFAULTS.items()
        if (name.startswith(_IGNORED_PREFIXES) or name in _IGNORED_SETTINGS)
        and name not in effective
        and (runs_schedule or not name.startswith("beat_"))
        and app.conf.get(name) != default
    ]


def is_tested_version() -> bool:
    return tuple(celery.VERSION[:2]) in TESTED_VERSIONS
