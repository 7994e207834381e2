"""1,000 orders through an outbox, with rollbacks, savepoints, killed writers and an outage of the database."""

import contextlib
import json
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import sqlalchemy

from tests.support.databases import KINDS, running_database
from tests.support.waiting import until_sync
from tests.support.web_server import environment

IN_CI = {("django", "postgresql")}
CASES = [
    pytest.param(framework, kind, marks=pytest.mark.slow if (framework, kind) in IN_CI else pytest.mark.release)
    for framework in ("django", "sync", "async")
    for kind in KINDS
] + [pytest.param("asyncpg", kind, marks=pytest.mark.release) for kind in ("postgresql", "pgbouncer")]
KILLS = ("before_commit", "after_commit", "before_delete")
ORDERS_PER_WRITER = 140  # The last order of each writer is a multiple of 35, so it commits.


class Shop:
    """The processes of `tests/support/outbox_shop.py`."""

    def __init__(self, folder, framework, server):
        shutil.copy(Path(__file__).parents[1] / "support/outbox_shop.py", folder / "shop.py")
        fields = {name: value for name, value in vars(server).items() if name != "outage"}
        self.variables = {**environment(folder), "SHOP_DATABASE": json.dumps(fields), "ZHERO_DATA_DIR": "auto"}
        self.folder, self.framework, self.processes = folder, framework, []
        self.engine = sqlalchemy.create_engine(server.url, poolclass=sqlalchemy.NullPool)
        self.last_order = 0

    def start(self, *arguments, **variables):
        with (self.folder / "log").open("a") as log:
            command = [sys.executable, "shop.py", self.framework, *map(str, arguments)]
            process = subprocess.Popen(command, cwd=self.folder, env=self.variables | variables, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def write(self, command, *kill):
        self.last_order += ORDERS_PER_WRITER
        # A killed node that ran jobs would rightly cause second runs.
        return self.start(command, self.last_order - ORDERS_PER_WRITER + 1, ORDERS_PER_WRITER, *kill, ZHERO_WORKERS="0")

    def expect_exit(self, process, code=0):
        assert process.wait(120) == code, self.log()

    def log(self):
        return (self.folder / "log").read_text()

    def runs(self):
        file = self.folder / "runs"
        return Counter(map(int, file.read_text().split() if file.exists() else ()))

    def column(self, sql):
        with self.engine.connect() as connection:
            return connection.scalars(sqlalchemy.text(sql)).all()

    def wait_for_all_jobs(self):
        orders = Counter(self.column("SELECT id FROM orders"))

        def have_run():
            return not orders - self.runs() and not self.column("SELECT id FROM zhero_outbox")

        until_sync(have_run, self.log(), timeout_s=120)  # This includes the start of the workers.
        return orders

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("framework", "kind"), CASES)
def test_every_committed_order_has_exactly_one_job(framework, kind, tmp_path):
    with running_database(kind, tmp_path) as server, contextlib.ExitStack() as stack:
        shop = Shop(tmp_path, framework, server)
        stack.callback(shop.stop)
        shop.expect_exit(shop.start("create"))
        shop.expect_exit(shop.write("write"))  # No node has ever run, as in a data migration.
        assert len(shop.column("SELECT id FROM zhero_outbox")) == len(shop.column("SELECT id FROM orders")) > 0
        assert not shop.log()

        workers = [shop.start("work"), shop.start("work")]
        shop.wait_for_all_jobs()
        for command in ("write", "write_with_node"):
            for writer in [shop.write(command, kill) for kill in KILLS]:
                shop.expect_exit(writer, -signal.SIGKILL)
        shop.wait_for_all_jobs()

        run_count = shop.runs().total()
        writer = shop.write("write_with_node")
        until_sync(lambda: shop.runs().total() > run_count, timeout_s=120)
        warning_count = shop.log().count("cannot relay the outbox")
        with server.outage():
            until_sync(lambda: shop.log().count("cannot relay the outbox") > warning_count, shop.log())
        shop.expect_exit(writer)
        orders = shop.wait_for_all_jobs()
        for worker in workers:  # The nodes finish every job that they have, including any second one.
            worker.terminate()
            shop.expect_exit(worker)

        assert shop.last_order > 1000
        assert shop.runs() == orders
        assert not {3, -3, -6, 2 * ORDERS_PER_WRITER} & orders.keys()
        assert {6, -5, 3 * ORDERS_PER_WRITER, 4 * ORDERS_PER_WRITER} <= orders.keys()
        assert not list(tmp_path.glob("**/inbox/*.job"))
