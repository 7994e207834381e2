"""Private, temporary databases of several kinds, each of which can be taken down for a while."""

import contextlib
import dataclasses
import os
import shutil
import socket as socket_module
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable

import pytest

from tests.support.pgbouncer import running_pgbouncer
from tests.support.postgres import running_postgres
from tests.support.waiting import until_sync

KINDS = ("postgresql", "pgbouncer", "mariadb", "sqlite")


@dataclasses.dataclass(frozen=True)
class Server:
    """How SQLAlchemy and Django reach a database. Inside `outage()`, no statement succeeds."""

    url: str
    async_url: str
    django: dict
    outage: Callable[[], contextlib.AbstractContextManager]


@contextlib.contextmanager
def running_database(kind, folder):
    start = {"postgresql": _postgresql, "pgbouncer": _pgbouncer, "mariadb": _mariadb, "sqlite": _sqlite}[kind]
    with start(folder) as server:
        yield server


@contextlib.contextmanager
def _postgresql(_):
    with running_postgres() as (database, outage):
        yield _postgresql_server(database, outage)


@contextlib.contextmanager
def _pgbouncer(_):
    with running_postgres() as (database, outage), running_pgbouncer(database, discards=True) as pooled:
        yield _postgresql_server(pooled, outage)


def _postgresql_server(database, outage):
    url = database.url("postgresql+psycopg")
    django = {"NAME": database.name, "USER": database.user, "HOST": database.host}
    return Server(url, url, {"ENGINE": "django.db.backends.postgresql", **django}, outage)


@contextlib.contextmanager
def _sqlite(folder):
    file = str(folder / "shop.db")

    @contextlib.contextmanager
    def outage():
        with contextlib.closing(sqlite3.connect(file, timeout=60)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
            yield

    options = {"timeout": 1, "transaction_mode": "IMMEDIATE"}
    django = {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "OPTIONS": options}
    yield Server(f"sqlite:///{file}?timeout=1", f"sqlite+aiosqlite:///{file}?timeout=1", django, outage)


@contextlib.contextmanager
def _mariadb(_):
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("MariaDB is not installed: no mariadbd on PATH or in /usr/sbin")
    pymysql = pytest.importorskip("pymysql")
    with tempfile.TemporaryDirectory(prefix="zhero-my-", dir="/tmp") as directory:  # Socket paths must be short.
        socket, processes = f"{directory}/socket", []
        os.mkdir(f"{directory}/data")
        command = [program, "--no-defaults", f"--datadir={directory}/data", f"--socket={socket}", "--skip-networking"]
        command += ["--skip-grant-tables", "--innodb-flush-log-at-trx-commit=2", "--innodb-log-file-size=8M"]
        command += [f"--log-error={directory}/log.err", *(["--user=root"] if os.geteuid() == 0 else [])]

        def start():
            processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            until_sync(is_listening, "MariaDB has not started")
            with pymysql.connect(unix_socket=socket) as connection:
                connection.query("CREATE DATABASE IF NOT EXISTS shop")

        def is_listening():
            with socket_module.socket(socket_module.AF_UNIX) as probe:
                return probe.connect_ex(socket) == 0

        def kill():
            processes[-1].kill()
            processes[-1].wait()

        @contextlib.contextmanager
        def outage():
            kill()
            yield
            start()

        try:
            start()
            processes[-1].terminate()  # InnoDB can recover from a crash only after it has written its new files once.
            processes[-1].wait()
            start()
            url = f"://root@/shop?unix_socket={socket}"
            django = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root", "HOST": socket}
            yield Server(f"mysql+pymysql{url}", f"mysql+asyncmy{url}", django, outage)
        finally:
            kill()
