"""A private PgBouncer in transaction mode, and the options that its clients need."""

import contextlib
import dataclasses
import os
import pwd
import shutil
import subprocess
import tempfile
import uuid
from pathlib import Path

import pytest

from tests.support.waiting import until_sync

CONFIG = """
[databases]
{database.name} = host={database.host} port={database.port} user={database.user}
[pgbouncer]
unix_socket_dir = {directory}
listen_port = {database.port}
auth_type = any
pool_mode = transaction
server_round_robin = 1
server_login_retry = 1
server_reset_query_always = {discards:d}
"""
CONNECT_ARGS = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"_{uuid.uuid4().hex}",
    },
}


@contextlib.contextmanager
def running_pgbouncer(database, *, discards=False):
    """Yield the `Database` behind which consecutive transactions get different server connections.

    With `discards`, PgBouncer also runs DISCARD ALL after each transaction.
    """
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("PgBouncer is not installed: no pgbouncer on PATH or in /usr/sbin")
    psycopg = pytest.importorskip("psycopg")
    with tempfile.TemporaryDirectory(prefix="zhero-pb-", dir="/tmp") as directory:  # Socket paths must be short.
        config = CONFIG.format(database=database, directory=directory, discards=discards)
        if b"max_prepared_statements" in Path(program).read_bytes():  # since version 1.21
            config += "max_prepared_statements = 0\n"
        Path(directory, "pgbouncer.ini").write_text(config)
        account = {}
        if os.geteuid() == 0:  # PgBouncer refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        pooled = dataclasses.replace(database, host=directory)

        def open_two_server_connections():
            with contextlib.suppress(psycopg.OperationalError), contextlib.ExitStack() as stack:
                return [stack.enter_context(psycopg.connect(pooled.url())).execute("SELECT 1") for _ in range(2)]

        with subprocess.Popen([program, "--quiet", "pgbouncer.ini"], cwd=directory, **account) as process:
            try:
                until_sync(open_two_server_connections, "PgBouncer has not started")
                yield pooled
            finally:
                process.kill()
