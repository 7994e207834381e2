"""Run a Celery application on zhero: `Celery("shop", broker="zhero://")` and `zhero.celery.node(app)`.

Celery's own code still defines, sends and traces the tasks. zhero replaces the broker, the worker and beat.

The sections below describe how Celery's features behave on zhero.

Tasks:
    Each Celery task is a zhero task with the same name, so the history, the metrics, `pause` and the dashboard work for
    each task.

    - `delay`, `apply_async`, `send_task`: Return when the job is accepted. If the cluster is unavailable or full, they
      raise kombu's `OperationalError`. A message above `max_payload`, an `eta` more than ten years away, or an invalid
      time limit raises `zhero.ParamsInvalid`.
    - A task that no node has: The message waits as a job of `celery.forward`. After 24 hours, it fails with
      `NotRegistered`.
    - A call that the task's function does not accept: It goes to a node whose code accepts it. If there is none, but
      the sender's code accepts it, it waits for up to an hour, or until a node that started after the call has
      received it. Otherwise it fails with `TypeError`. This also applies to each later step of a canvas.
    - `queue`, `task_routes`, direct and topic exchanges: Named queues. Celery's default queue is `celery`, as in
      `--queues celery:4,video:1`. **A node without `queues` serves all queues.**
    - `worker_concurrency`: The default of `workers`.
    - `priority`: Values above 100 count as 100.
    - `countdown`, `eta`: A delayed job, which occupies no worker.
    - `expires`: Checked when the task is about to start. The task is then `REVOKED`.
    - `retry`, `autoretry_for`: Another attempt of the same job, which keeps showing its first arguments. A retry with
      another queue or priority, or with more than 15 KiB of changed arguments, is a new job, and the old job counts as
      succeeded.
    - An exception: The job becomes a failed job. `zhero retry JOB_ID` runs the task again with its first arguments and
      the same Celery id, and a chain then continues. A chord that has failed stays failed.
    - `soft_time_limit`: Raises `SoftTimeLimitExceeded` in the task, which can catch it and succeed. It uses `SIGUSR2`,
      or `SIGINT` on Windows.
    - `time_limit`: Interrupts the task, so `finally` blocks run, and kills its process a second later. The task always
      fails with `TimeLimitExceeded`.
    - `worker_max_tasks_per_child`: Counts the runs of each task separately. `worker_max_memory_per_child` works too.
    - `Reject`, `Ignore`: `Reject` requeues a task with `acks_late` if asked to, and otherwise makes it a failed job.
      After `Ignore`, the job succeeds.
    - Serializers, compression, `accept_content`, headers: Unchanged. Unlike `celery worker`, a node accepts pickle also
      when it runs as root.

    After a crash or a hard time limit, the job gets one more attempt, which only reports the failure to Celery. It
    waits for a slot and for the task's limits, and is repeated until the result backend is up. That attempt runs in a
    child, and so do the errbacks, `on_failure` and `after_return` that it calls.

    If the result backend is down when a task *returns*, the result stays `PENDING` and the job becomes a failed job.
    `zhero retry` then runs the whole task again, and sends the next step of its chain again. Celery's setting
    `result_backend_always_retry` lets a task wait for the backend instead.

    Chords on the backend `django-db` with SQLite can fail with "database is locked", as they do under Celery's worker.

Child processes and threads:
    Tasks run in child processes, one at a time, as in the prefork pool. Children start when tasks need them. They exit
    after 60 idle seconds, unless the application has receivers for the signals that start a worker, or that start or
    end a child. `current_process_index()` and `billiard.current_process().index` work. A child is named
    `ForkPoolWorker-N`, where N is `current_process_index()`. Its `print` output is not redirected to the log.

    A child does not inherit the memory of a web process. It imports the module that creates the application, adopts the
    settings that the node's application had at the start, and imports the modules of the tasks. Connect signals in
    those modules. To import another module, name it as `celery -A` would: `zhero.celery.node("shop.worker:app")`.

    That import does not always run an **application factory** as the node's process did. A child therefore also repeats
    the code that created the node, in each of these cases:

    - The application has its own task class.
    - The application's module imports Flask.
    - After the import, the child has another broker or result backend than the node.

    The child can repeat the import of a module such as `wsgi.py`, or the call of a function named `create_app` or
    `make_app`. It cannot repeat a script or a server's hook, so **with a factory, create the node in that module or
    function**, even if a hook starts it. Otherwise the child keeps what its imports have configured, apart from the
    settings, and logs a warning if it lacks one of the node's Flask applications. If only a script calls the factory
    that creates the application, `start` raises `TaskInvalid`.

    If a factory has assigned a task class, or a setting cannot be pickled, the node compares the applications at its
    start, in a process that then exits:

    - If the child has the task class and the settings, the node starts.
    - If it lacks some, but has the node's broker and backend by itself, the node starts and logs what is missing.
    - If it lacks some, and has another broker or backend, `start` raises `ConfigError`. Call the factory at the top
      level of a module, and name that module.

    With `worker_pool = "threads"`, tasks run in threads of the node. That is faster and needs less memory, but time
    limits, `terminate` and recycling have no effect. `gevent` and `eventlet` also mean threads.

Options of zhero:
    Put zhero's options into the attribute `zhero`, as in `@app.task(zhero={"unique": "order"})`, or into
    `task_annotations`. Per-key limits in annotations work too. The options are `unique`, `limits`, `max_running`,
    `rate`, `in_order`, `executor`, `grace`, `jobs_per_child`, `child_memory`, `sensitive`, `backups`, `announce`,
    `history`, `middleware`, `version` and `description`.

    - A duplicate that `unique` drops is `REVOKED`. With `then="replace"` or `"again"`, the replaced call never gets a
      result, and neither does a duplicate that was sent while no node was running.
    - `unique` does not apply to retries, to the steps of a chain, group or chord, or to a task that has callbacks. A
      task that sends itself again with `apply_async` is a duplicate of its own run, so give it `Unique(then="again")`.
    - If a process calls `send_task` without importing the task, pass the arguments by keyword, because `unique`, limits
      and `pause` find them by name.
    - `argsrepr` does not hide arguments from zhero's lists. Use `sensitive`. Celery's own log lines and the result
      backend are not redacted.
    - Celery's message (`_celery_message`) contains the arguments of its task and of all later steps, so zhero hides
      every message with a `sensitive` argument. `zhero run-again` refuses such a job, and `revoke` cannot read its
      stamps or notify its chord. If any task has `sensitive`, the arguments of Celery's built-in tasks are hidden too.

Schedules:
    Each entry of `beat_schedule` is a periodic task named `beat:ENTRY`, which sends the entry's task. It needs a slot
    in the queue of that task, so runs that become due while the queue is full are merged into one.

    A `crontab` uses the application's `timezone`, and needs both day fields to match, as in Celery. `zhero schedules`
    cannot show that rule, so for Friday the 13th it lists every 13th. After downtime, the latest missed run happens
    once, unless `beat_cron_starting_deadline` has passed.

    When clocks change, a `crontab` follows the rules in `help("zhero.cron")`. If its minute or hour is `*/N` or has
    every value, it follows real time, so it runs in both occurrences of a repeated hour, and not in a skipped hour.
    `celery beat` leaves out the second occurrence, and makes up for a skipped time.

    If django-celery-beat is installed or `beat_scheduler` is set, the nodes leave the whole schedule to `celery beat`.
    The Celery setting `zhero_beat`, `True` or `False`, overrides this choice. Solar, relative and custom schedules need
    `celery beat` and `zhero_beat = False`.

    As in Celery, the time zone of a `nowfun` applies with version 5.6 and not with 5.7. If a `nowfun` does not return
    the real time, or zhero cannot name its zone, the node logs an error and does not run that entry.

    Sentry's `monitor_beat_tasks` works. Call `sentry_sdk.init` in the application's module, because `beat_init` is not
    sent.

Signals:
    Each signal is sent in these places:

    - `before_task_publish`, `after_task_publish`: in the sender.
    - `celeryd_init`, `worker_init`, `celeryd_after_setup`: once, before `worker_ready`, in the process whose memory the
      children inherit (see below).
    - `setup_logging`, `after_setup_logger`, `after_setup_task_logger`: once, only under `zhero run --celery`.
    - `worker_ready`, `worker_shutting_down`, `worker_shutdown`: in the node's process: after its start, and before and
      after its shutdown. Children wait up to 10 seconds for the receivers of `worker_ready`.
    - `worker_before_create_process`: in the fork server.
    - `worker_process_init`, `worker_process_shutdown`: in each child: before its first task, and when it is recycled or
      its node stops. The second is not sent after a hard time limit or `terminate=True`. `exitcode` is always 0. For
      threads, only the first is sent, once.
    - `task_received`: in the node's process, when the task is about to start.
    - `task_prerun`, `task_postrun`, `task_success`, `task_retry`, `task_failure`, `task_internal_error`: in the process
      that runs the task. After a crash or a hard time limit, `task_failure` is sent in the node's process.
    - `task_revoked`: in the process that calls `revoke`. It is sent in the node's process instead if the task has
      expired, or if `revoke` was called before the task (a retry or a later step) was sent.

    The `sender` of `worker_init`, `worker_ready` and `worker_shutdown` has the attributes `app`, `hostname`,
    `pool_cls`, `concurrency` (the node's slots) and `controller` (the sender itself). Any other, such as `pool`,
    `task_consumer` or `timer`, raises `AttributeError`. An error in a receiver is logged, and the node continues.

    While the receivers of `worker_shutting_down` run, for at most `drain_timeout`, the node starts no task without
    `acks_late`. Jobs that it has queued behind such a task wait too.

    If the application has receivers for `worker_init`, `celeryd_init` or `celeryd_after_setup`, the fork server starts
    with the node. It then forks even if the imports have started threads, which the children lack, as under Celery.

    - **Under `zhero run --celery`,** these signals are sent in the node's process, and the fork server is a fork of it.
      Receivers of the logging signals have this effect too. The node is not running yet, so send tasks from
      `worker_ready`.
    - **In any other program,** they are sent in the fork server, and `start` waits up to 10 seconds for them.
    - **Each child sends them itself** on macOS and Windows, and if the node also has native process tasks and cannot
      fork safely. `worker_before_create_process` is then never sent.

    For tasks that run in threads, the node's process sends them. A fork server that replaces a killed one sends them
    again.

Control:
    - `revoke`: Cancels a waiting task, and with `terminate=True` interrupts a running one, whatever `signal` is. A task
      that starts at the very moment of the call is interrupted too. The id is remembered for three hours, as a job of
      `celery.revoked`, so you can also revoke a retry or a step before it has been sent. The remembered id stops only
      messages that a task sends: if other code revokes the id from `freeze()` and then sends the signature, the task
      runs. The call needs a running node, and its duration does not depend on the number of jobs.
    - `revoke_by_stamped_headers`: Stops every task with the stamp that is about to start in the next three hours. A
      repeated revocation of a stamp or an id applies for three to four hours.
    - `ping`, `inspect().registered()`, `stats()`, `active_queues()`: Each node replies as `celery@NAME`. The
      destination `celery@HOST` combines the nodes of a host that have default names. `stats` has only the process id
      and the concurrency.
    - `inspect().active()`, `reserved()`, `scheduled()`, `query_task()`: `reserved` lists all tasks that are due and
      have not started. A waiting task is listed under one node that serves its queue.
    - `purge`: Cancels the tasks that are due and have not started. Delayed tasks remain. As in Celery, the results stay
      `PENDING`.

    Other commands, such as `shutdown`, `revoked`, `conf` and `report`, raise `zhero.ConfigError`. Use `revoke` and not
    `zhero cancel` if someone waits for the result, because only `revoke` updates the result backend.

Running tasks and crashes:
    A task counts as running once its start is recorded on the job's replicas, just before its function is called. With
    `reject_on_worker_lost`, as in Celery, a task that always kills its child runs forever, at most five seconds apart,
    until you revoke it.

    A node that is stopping starts no task without `acks_late`. Such a task waits for the next node, unless there is
    neither a journal nor another node to keep it.

The modules of this package:

    transport.py, sending.py    a published message becomes a job, in the format of `messages.py`
    forwarding.py               a message waits for a node that has its task
    deploys.py                  a call waits for code that accepts its arguments
    definitions.py              a Celery task becomes a zhero task, which `running.py` runs
    schedules.py, control.py    `beat_schedule`, and the commands of `app.control`
    nodes.py, processes.py      the node, and the setup of each process that runs tasks
    revocation.py               the record of revoked ids and stamps
    extensions.py               boot steps and strategies
    embedded_workers.py         Celery's own worker in tests
    application.py, relay.py    the same application in child processes, and the signals that they leave to the node
    moving.py                   sending only some queues to zhero

This package uses only the names that `zhero` exports.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .moving import move_queues
    from .nodes import CeleryNode, node

__all__ = ["CeleryNode", "move_queues", "node"]

KOMBU_PLUGIN = (None, None, "application/x-zhero")
"""The target of an entry point that makes `zhero://` work in a process that never imports this package itself.

kombu has no entry points for transports. It does load those for serializers, so this is a serializer without functions.
"""

import_module("kombu.transport").TRANSPORT_ALIASES["zhero"] = f"{__name__}.transport:Transport"


def __getattr__(name: str) -> Any:
    # kombu loads the entry point in the middle of its own import, when Celery cannot be imported yet.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(".moving" if name == "move_queues" else ".nodes", __name__), name)
