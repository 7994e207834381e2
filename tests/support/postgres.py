"""Fixtures for a private, temporary PostgreSQL server."""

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


@dataclasses.dataclass(frozen=True)
class Database:
    """Connection parameters. `host` is the directory of the server's Unix socket."""

    host: str
    name: str = "postgres"
    user: str = "postgres"
    port: int = 5432

    def url(self, scheme="postgresql"):
        return f"{scheme}://{self.user}@/{self.name}?host={self.host}&port={self.port}"


def find_programs():
    """Return the directory that holds initdb and pg_ctl, or None."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    installed = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max((path.parent for path in installed), key=lambda path: float(path.parent.name), default=None)


@contextlib.contextmanager
def running_postgres():
    """Start a server that listens only on a Unix socket.

    Yields:
        Its maintenance database, and a context manager inside which the server is down after a crash.
    """
    programs = find_programs()
    if programs is None:
        pytest.skip("PostgreSQL is not installed: no initdb on PATH or in /usr/lib/postgresql/*/bin")
    pytest.importorskip("psycopg")
    # Not tmp_path: socket paths are limited to about 100 bytes, and another user may need access.
    with tempfile.TemporaryDirectory(prefix="zhero-pg-", dir="/tmp") as directory:
        account = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}

        def run(program, *args):
            command = [programs / program, "-D", f"{directory}/data", *args]
            return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, **account)

        created = run("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")
        assert created.returncode == 0, created.stderr
        options = f"-c listen_addresses='' -c fsync=off -k {directory} -p {Database.port}"

        def start():
            started = run("pg_ctl", "start", "-w", "-l", "log", "-o", options)
            assert started.returncode == 0, started.stderr + Path(directory, "log").read_text()

        @contextlib.contextmanager
        def outage():
            run("pg_ctl", "stop", "-w", "-m", "immediate")
            yield
            start()

        try:
            start()
            yield Database(directory), outage
        finally:
            run("pg_ctl", "stop", "-w", "-m", "immediate")


@pytest.fixture(scope="session")
def postgres_server():
    with running_postgres() as (database, _):
        yield database


@pytest.fixture
def postgres(postgres_server):
    """Create an empty database for one test."""
    import psycopg

    database = dataclasses.replace(postgres_server, name=f"test_{uuid.uuid4().hex}")
    with psycopg.connect(postgres_server.url(), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {database.name}")
    return database
