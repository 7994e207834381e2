"""Scenarios for the outbox, Django and `TestNode`. Each starts one node itself."""

import asyncio
import importlib
import sys
import time
from pathlib import Path
from typing import Any

import zhero
from zhero.testing import TestNode

from .rig import Rig, scenario, until
from .tasks import TASKS, chat, lines, orders, ship

TESTS_COUNT = 10


async def time_outbox(rig: Rig, database: str, url: str) -> None:
    import sqlalchemy as sa
    from sqlalchemy.orm import Session

    from zhero.sqlalchemy import Outbox

    engine, metadata = sa.create_engine(url), sa.MetaData()
    outbox = Outbox(engine, metadata)
    metadata.drop_all(engine)
    metadata.create_all(engine)

    async def is_empty() -> bool:
        with engine.connect() as connection:
            return not connection.scalar(sa.text("SELECT count(*) FROM zhero_outbox"))

    def write_jobs() -> None:
        for order in orders(rig.count):
            with Session(engine) as session, session.begin():
                outbox.enqueue(session, ship, **order)

    def write_messages(job_id: str) -> None:
        with Session(engine) as session, session.begin():
            for number in range(rig.count):
                outbox.send(session, lines, job_id, f"line {number}")

    async with zhero.Node([*TASKS, outbox.task]):
        async with rig.row(f"Outbox on {database}: job"):
            await asyncio.to_thread(write_jobs)
            await until(is_empty)
        job = await chat.enqueue(rig.count, waits=True)
        async with rig.row(f"Outbox on {database}: message"):
            await asyncio.to_thread(write_messages, job.id)
            await until(is_empty)
    metadata.drop_all(engine)


@scenario(85, has_cluster=False)
async def sqlite_outbox(rig: Rig) -> None:
    await time_outbox(rig, "SQLite", f"sqlite:///outbox-{rig.count}.db")


@scenario(85, has_cluster=False)
async def postgresql_outbox(rig: Rig) -> None:
    if rig.url:
        await time_outbox(rig, "PostgreSQL", rig.url)


def load_django_task() -> Any:
    if "shop.tasks" not in sys.modules:
        Path("shop").mkdir()
        Path("shop/tasks.py").write_text(
            "from django.tasks import task\n@task\ndef ship(order, note):\n    return order\n"
        )
        sys.path.append(str(Path.cwd()))
        importlib.import_module("django.conf").settings.configure(
            INSTALLED_APPS=["zhero.django", "shop"], TASKS={"default": {"BACKEND": "zhero.django.Backend"}}
        )
        application = importlib.import_module("django.core.wsgi").get_wsgi_application()
        importlib.import_module("zhero.django").wsgi(application)
    return importlib.import_module("shop.tasks").ship


@scenario(190, has_cluster=False)
async def django(rig: Rig) -> None:
    task = await asyncio.to_thread(load_django_task)

    def run_all() -> list[str]:
        ids = [task.enqueue(**order).id for order in orders(rig.count)]
        while not task.get_result(ids[-1]).is_finished:
            time.sleep(0.05)
        return ids

    async with rig.row("Django: enqueue and run"):
        ids = await asyncio.to_thread(run_all)
    async with rig.row("Django: `get_result`"):
        await asyncio.to_thread(lambda: [task.get_result(job_id) for job_id in ids])


@scenario(100, has_cluster=False)
async def tests(rig: Rig) -> None:
    async def notify(customer: int, note: str = "") -> None:
        pass

    async def run_test() -> None:
        async with TestNode(tasks) as node:
            await tasks[0].enqueue(1)
            await node.advance()

    tasks = [zhero.task(name=f"notify_{rig.count}_{number}")(notify) for number in range(rig.count)]
    await run_test()
    async with rig.row("One test with a `TestNode` that has this many tasks", TESTS_COUNT):
        for _ in range(TESTS_COUNT):
            await run_test()
