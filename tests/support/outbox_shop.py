"""A shop that takes orders through an outbox. Run it with the arguments `FRAMEWORK COMMAND [FIRST COUNT [KILL]]`.

The variable SHOP_DATABASE has the fields of a `Server`. Each run of a job appends its order to the file `runs`.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
import uuid

import zhero
from zhero._integrations.outbox.outbox import TableOutbox
from zhero._integrations.outbox.table import Table

DATABASE = json.loads(os.environ["SHOP_DATABASE"])
# PgBouncer loses the statements that a client has prepared in an earlier transaction.
PSYCOPG_ARGS = {"prepare_threshold": None} if "psycopg" in DATABASE["url"] else {}
CREATE = "CREATE TABLE orders (id INT PRIMARY KEY)"


class RollBack(Exception):
    pass


def record(order):
    with open("runs", "a") as file:
        file.write(f"{order}\n")


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


@zhero.task
async def ship(order: int) -> None:
    record(order)


def send_receipt(order):
    record(order)


def fate(order):
    """Return whether an order's savepoint is rolled back, and whether its transaction is."""
    return order % 5 == 1, order % 7 == 3


class DjangoShop:
    def __init__(self):
        import django
        import pymysql
        from django.conf import settings

        pymysql.install_as_MySQLdb()
        settings.configure(
            DATABASES={"default": DATABASE["django"]},
            INSTALLED_APPS=["zhero.django", "zhero.django.outbox"],
            TASKS={"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"outbox": True}}},
            USE_TZ=True,
        )
        django.setup()
        from django.tasks import task, task_backends

        from zhero._integrations.django.backend import process_for

        self.receipt = task(send_receipt)
        self.process = process_for(task_backends["default"])

    def create(self):
        from django.core.management import call_command
        from django.db import connection

        call_command("migrate", verbosity=0)
        call_command("makemigrations", "--check", "--dry-run", verbosity=0)
        connection.cursor().execute(CREATE)

    def node(self):
        node = self.process.node()
        node.set_tasks([*node.tasks.values(), ship])
        return node

    def place(self, order, before_commit):
        from django.db import connection, transaction

        import zhero.django

        def add(order):
            connection.cursor().execute(f"INSERT INTO orders VALUES ({order})")
            self.receipt.enqueue(order) if order % 2 else zhero.django.enqueue_on_commit(ship, order)

        undoes_savepoint, undoes_transaction = fate(order)
        connection.close_if_unusable_or_obsolete() if connection.errors_occurred else None
        with transaction.atomic():
            add(order)
            savepoint = transaction.savepoint()  # Django's `on_commit` would miss the rollback of this savepoint.
            add(-order)
            (transaction.savepoint_rollback if undoes_savepoint else transaction.savepoint_commit)(savepoint)
            before_commit()
            if undoes_transaction:
                raise RollBack


class SyncShop:
    def __init__(self):
        import sqlalchemy

        import zhero.sqlalchemy

        self.sql, self.metadata, self.engine = sqlalchemy.text, sqlalchemy.MetaData(), self.create_engine()
        self.outbox = zhero.sqlalchemy.Outbox(self.engine, self.metadata)

    def create_engine(self):
        from sqlalchemy import create_engine

        return create_engine(DATABASE["url"], connect_args=PSYCOPG_ARGS)

    def create(self):
        with SyncShop.create_engine(self).begin() as connection:
            self.metadata.create_all(connection)
            connection.execute(self.sql(CREATE))

    def node(self):
        return zhero.Node([ship])

    def place(self, order, before_commit):
        from sqlalchemy.orm import Session

        undoes_savepoint, undoes_transaction = fate(order)
        with Session(self.engine) as session, session.begin():
            session.execute(self.sql(f"INSERT INTO orders VALUES ({order})"))
            self.outbox.enqueue(session, ship, order)
            savepoint = session.begin_nested()
            session.execute(self.sql(f"INSERT INTO orders VALUES ({-order})"))
            self.outbox.enqueue(session, ship, -order)
            savepoint.rollback() if undoes_savepoint else savepoint.commit()
            before_commit()
            if undoes_transaction:
                raise RollBack


class AsyncShop(SyncShop):
    url, connect_args = DATABASE["async_url"], PSYCOPG_ARGS

    def create_engine(self):
        from sqlalchemy.ext.asyncio import create_async_engine

        self.runner = asyncio.Runner()
        return create_async_engine(self.url, connect_args=self.connect_args)

    def place(self, order, before_commit):
        self.runner.run(self._place(order, before_commit))

    async def _place(self, order, before_commit):
        from sqlalchemy.ext.asyncio import AsyncSession

        undoes_savepoint, undoes_transaction = fate(order)
        async with AsyncSession(self.engine) as session, session.begin():
            await session.execute(self.sql(f"INSERT INTO orders VALUES ({order})"))
            self.outbox.enqueue(session, ship, order)
            savepoint = await session.begin_nested()
            await session.execute(self.sql(f"INSERT INTO orders VALUES ({-order})"))
            self.outbox.enqueue(session, ship, -order)
            await (savepoint.rollback() if undoes_savepoint else savepoint.commit())
            before_commit()
            if undoes_transaction:
                raise RollBack


class AsyncpgShop(AsyncShop):
    url = DATABASE["async_url"].replace("psycopg", "asyncpg")
    connect_args = dict.fromkeys(("statement_cache_size", "prepared_statement_cache_size"), 0)
    connect_args["prepared_statement_name_func"] = lambda: f"_{uuid.uuid4().hex}"


def write(shop, first, count, kill=""):
    """Place orders. The last one commits, unless the process is killed before that."""
    last = first + count - 1
    assert fate(last) == (False, False)
    for order in range(first, last + 1):
        if order == last and kill == "after_commit":
            TableOutbox.relay_soon = die
        while True:
            try:
                with contextlib.suppress(RollBack):
                    shop.place(order, die if order == last and kill == "before_commit" else lambda: None)
                break
            except zhero.ZheroError:
                raise
            except Exception as error:
                if "IntegrityError" in type(error).__name__:  # The commit had succeeded when the server died.
                    break
                print(f"order {order}: {type(error).__name__}", flush=True)
                time.sleep(0.1)
    if kill == "before_delete":
        Table.remove = lambda _, ids: ids and die()
        for order in range(1000 * last, 1001 * last, 35):  # The periodic task may be the first to relay an order.
            with contextlib.suppress(Exception):
                shop.place(order, lambda: None)
            time.sleep(3)


if __name__ == "__main__":
    framework, command, *arguments = sys.argv[1:]
    shop = {"django": DjangoShop, "sync": SyncShop, "async": AsyncShop, "asyncpg": AsyncpgShop}[framework]()
    if command == "create":
        shop.create()
    elif command == "work":
        zhero.run(shop.node())
    else:
        if command == "write_with_node":
            shop.node().start()
        write(shop, int(arguments[0]), int(arguments[1]), *arguments[2:])
