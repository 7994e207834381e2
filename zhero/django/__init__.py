"""A backend for Django's tasks: `TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}`.

The backend also runs the native tasks (`@zhero.task`) in the `tasks.py` of each installed application.

Each process that serves requests runs one node; `wsgi()` and `asgi()` start it when the worker boots. Management
commands are clients of those nodes. With `"zhero.django"` in `INSTALLED_APPS`, the command `manage.py zhero` starts a
process that runs tasks but serves no requests.

Which processes run tasks:
    - A worker of gunicorn, uWSGI, uvicorn or granian, or `runserver`: Starts a node when it boots, also with gunicorn's
      `--preload` and without uWSGI's `lazy-apps`.
    - A worker without the `wsgi()` or `asgi()` wrapper, or an ASGI server without lifespan support: Starts its node
      only at its first request. Without a wrapper, that needs `"zhero.django"` in `INSTALLED_APPS`, or an enqueue.
    - `manage.py zhero`: Runs tasks and serves no requests. This command needs `"zhero.django"` in `INSTALLED_APPS`.
    - Other commands and scripts: Enqueue tasks and read results through a running node. While the server is down, tasks
      wait in the journal, and reading a result raises `NotReached`.
    - A process that a task forks: Can enqueue tasks, but starts no node.

    A node imports the `tasks.py` of each installed application, the URLconf, and the modules of the tasks in
    `OPTIONS["TASKS"]`. Backends with the same node settings share one node per process. Those with different settings
    have a node each, but any of these nodes can run any job of the cluster. To reserve workers, use queues. A Django
    task runs in a thread.

    A timeout or a shutdown cancels an `async def` task, but cannot interrupt a plain function or a call in
    `sync_to_async`. For those, use `executor="process"`.

Native tasks:
    - The backend named `default`, or else the first zhero backend, runs the native tasks that each application's
      `tasks.py` defines or imports. If `tasks` is a package, its `__init__.py` must import the modules.
    - A native task is named after its function. If two have the same name, zhero logs a warning and loads neither.
      Rename one with `@zhero.task(name=...)`.
    - A project can still start a `zhero.Node` of its own, with or without the backend. That node keeps its tasks: the
      backend does not load them, and their jobs are enqueued through that node.

Database connections:
    zhero closes unusable and obsolete connections before and after each job, on the backend's node and on any other.
    With `"pool": True`, this returns them to the pool.

    - A Django task or a native function uses the connection of its thread.
    - A native coroutine gets a thread at its first `sync_to_async` call or query, and has that thread and its
      connection to itself until the job ends.
    - While a native coroutine waits without a slot, zhero closes its connection, unless the job has an open transaction
      or cursor, or has executed a statement that does not look like one of the ORM. zhero does not see what a job does
      directly on the driver's connection. Of the jobs that wait in memory and keep a connection, 32 free their slots.
    - A call in `sync_to_async` that outlives its job, as after a timeout, keeps its thread and connection until it
      returns, and can overlap with a retry. With 32 such calls in a process, further jobs keep their slots instead.
    - A task with `executor="process"` uses the connection of its child process. With `"pool": True`, each child keeps
      one connection open.

    The system check `zhero.W003` warns of a pool that is too small if `"zhero.django"` (with Django 5.2,
    `"django_tasks"`) is in `INSTALLED_APPS`.

Context variables and caches:
    Each job has its own context variables, so its language and time zone do not reach another job. The clients in
    `django.core.cache.caches` pass from one job to the next, and zhero calls their `close` as after a request. The
    clients of a native coroutine pass on only when no asyncio task or timer refers to its context. Any other value in
    an `asgiref.local.Local` lasts for one job.

Tests:
    With a fixture or `override_node`, the kind of test decides which connection a task uses:

    - `TestCase`, or pytest-django's `db`: Every task uses the test's connection, and never closes it. As in production,
      a database error undoes only the job's failed statement or `atomic` block.
    - `TransactionTestCase`, or `transactional_db`: Tasks see the committed rows. A plain function runs in the test's
      thread, with its connection, if the test is waiting for a job. With SQLite, set `TEST["NAME"]` to a file if jobs
      write in parallel, or they fail with "table is locked".
    - An `async def` test outside a `TestCase`: Tasks have their own connections. Use `transactional_db`.

    On an inline node, a Django task's `enqueue` returns the result as it is after the job has run.

    For an async method of a test case, enter `override_node` in `setUp`. Inside the method, it raises `ConfigError`.

    A process task runs in the test's process if a child could not see the test's rows, as in a `TestCase` or with an
    in-memory database. It runs after the `on_child_start` functions, and a timeout cannot interrupt it. To test a
    timeout or a crash, use a `TransactionTestCase` with a database on disk.

    A child process of a test, with or without a fixture, has the test databases and Django's test environment, so it
    sends no real mail. It does not share `mail.outbox`, `override_settings` or mocks with the test.

    Without a fixture, a native task's enqueue raises an error that names the fixture. A Django task runs on a real
    node, outside the test's transaction, and zhero logs a warning. `"BACKEND": "zhero.django.ImmediateBackend"` instead
    runs each Django task once, inside `enqueue`, and accepts but ignores options such as `retries`.

Options of Django's tasks:
    - `unique`, `sensitive` and per-key limits use the parameters of your task function. For a duplicate, the result has
      the id of the existing job, and after `refresh()` also its arguments.
    - `queue_name` chooses a named queue, except with `scope="all"`. Django accepts only the names in the backend's
      `QUEUES`, or all names if that list is empty. `OPTIONS["queues"]` gives each queue its slots.
    - `on_failure` takes another Django task or its import path.
    - `name` and `executor="async"` have no effect.
    - `zhero.django.get_hub()` provides zhero's own API in any process. For example,
      `get_hub().enqueue_sync("shop.tasks.report", extra=True)` runs a scheduled task by hand.

Results and signals:
    - Expiry: A successful result is kept for one day (`result_ttl`). A failed result is kept until you retry or discard
      the job. A cancelled task has no result.
    - Jobs that expire without a run: The result is `FAILED` with a `zhero.JobExpired` error, and has no arguments,
      times or task name.
    - `errors`: Contains the error of the most recent failed attempt.
    - `args`, `kwargs`: Sensitive values are replaced by `"(hidden)"`. If the arguments and the return value together
      exceed `max_payload`, `args` and `kwargs` are empty.
    - `return_value`: Raises `ValueError` if the value is larger than `max_payload`, although the status is
      `SUCCESSFUL`.
    - `task_started`, `task_finished`: Sent for each attempt, in the process that runs it. After a timeout,
      `task_finished` is sent only when the function returns. It is not sent for an attempt that a shutdown has
      cancelled.
    - `task_enqueued`: Sent in the process that called `enqueue`. It can follow `task_started` if the task runs in
      another process.
"""

from .backend import Backend, ImmediateBackend, get_hub
from .commit import enqueue_on_commit
from .servers import asgi, wsgi

__all__ = ["Backend", "ImmediateBackend", "asgi", "enqueue_on_commit", "get_hub", "wsgi"]
