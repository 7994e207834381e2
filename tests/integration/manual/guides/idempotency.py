from contextlib import contextmanager

from accounts import deposit, engine

import zhero
from zhero.testing import TestNode


@contextmanager
def fail_after_first_run():
    yield
    if zhero.current().attempt == 1:
        raise ConnectionError("stands for a crash before the result is reported")


with engine.begin() as db:
    db.exec_driver_sql("CREATE TABLE finished_jobs (id TEXT PRIMARY KEY)")
    db.exec_driver_sql("CREATE TABLE accounts AS SELECT 1 AS id, 0 AS cents")

node = TestNode([deposit], middleware=[fail_after_first_run])
node.start()
deposit.enqueue_sync(1, 500)
assert [(job.kind, job.attempt) for job in node.advance_sync("1m")] == [("succeeded", 2)]
node.stop()
with engine.connect() as db:
    assert db.exec_driver_sql("SELECT cents FROM accounts").scalar() == 500
