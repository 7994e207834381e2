"""The transactional outbox, which stores enqueue calls in a table of the application's database.

A row exists exactly if its transaction has committed, so zhero tracks neither rollbacks nor savepoints. The process
that wrote a row relays it after the commit (`committed.py`). A periodic task relays the rows that it left behind
(`outbox.py`). Both use the record format and the relay of the inbox. `zhero.django` and `zhero.sqlalchemy` provide the
table and the connections, on which every statement has a time limit (`statement_thread.py`).

The path of a job:
    1. The call checks the arguments, runs the enqueue middleware, chooses the job's id and inserts a row. A missing
       table, a table that the relay does not read (`location.py`) or a wrong argument raises here. With an
       `AsyncSession`, the session's next statement or commit inserts the row and raises these errors of the table.
       Delays and expiry count from this call.
    2. After the commit, a background thread reads the row back, enqueues the job and deletes the row. The database thus
       decides about rollbacks and savepoints, and `commit()` never raises an error of zhero.
    3. Every two seconds, the periodic task `zhero.outbox.default` enqueues the rows that are older than two seconds,
       such as those of a killed process. It needs a free slot in the default queue, has the highest priority, and
       counts in the total of succeeded jobs.

    A row that is enqueued twice is still one job, because the cluster remembers the job's id. A second job is possible
    only in three cases: the row stays longer than `id_ttl` or a million later ids, all nodes restart without a journal,
    or both sides of a network partition read the row.

Further rules:
    - Limits, `unique` and carried context apply as usual. The call returns a new id even for a duplicate under
      `unique`, and a lookup of that id finds the existing job. With `then="raise"`, a duplicate is dropped with a
      warning, and its id is never found.
    - The jobs of one transaction are enqueued in order, unless one is refused. Different transactions have no order.
    - Rows contain the arguments unencrypted, including `sensitive` ones.
    - One table belongs to one cluster. With SQLAlchemy, `Outbox(engine, metadata, name="billing")` defines the table
      `zhero_outbox_billing` and the task `zhero.outbox.billing`.
    - In autocommit mode, a row is committed at once, like your data. An `AsyncSession` in that mode is refused.
    - If your transactions change PostgreSQL's search path, keep one table in a shared schema. With SQLAlchemy, name
      that schema, as in `Outbox(engine, MetaData(schema="public"))`.
    - With SQLite, use a file. Begin your transactions with `BEGIN IMMEDIATE`, in Django with
      `"OPTIONS": {"transaction_mode": "IMMEDIATE"}`, or they can fail with "database is locked" while zhero deletes a
      row.
    - The test fixtures and `TestNode` bypass the table, and enqueue the job at the commit. In Django, they notice the
      rollback of an `atomic` block, but not a manual `savepoint_rollback`.

Stuck rows:
    A row that the cluster refuses, for example because no node has its task yet, or that cannot be read, stays in the
    table `zhero_outbox` and blocks no other. It is tried again after 3 to 30 seconds. The table has these columns:

    - `task`, `job`: The task's name and the job's id. To drop the job, delete the row.
    - `error`: Why the last attempt has failed.
    - `is_in_doubt`: An unreachable node may have started this at-most-once job. The row is removed when that node
      returns with the job. To run the job in any case, set the column to false.
    - `record`: The enqueue call, in a versioned format that later releases can read.
    - `called_at_ns`, `due_at_ms`: The time of the call and of the next attempt, since the Unix epoch.

Migrations:
    A Django data migration can enqueue jobs while no node is running. Make it depend on
    `("zhero_outbox", "0001_initial")`. In an Alembic migration, pass `Session(bind=op.get_bind())`.
"""
