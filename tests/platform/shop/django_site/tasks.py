import asyncio
import time

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection
from django.tasks import task

import zhero

from ..recording import accepting, running


@task
def receipt(key):
    with running("receipt", key):
        return key


@task
async def notify(key):
    with running("notify", key):
        await asyncio.sleep(0.3)


@sync_to_async
def query(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchone()


@zhero.task
async def export(key, tenant):
    """Select a tenant on the connection, and read it back after other jobs have selected theirs."""
    with running("export", key):
        await query(f"PRAGMA user_version = {tenant}")  # Each connection has its own database in memory.
        await asyncio.sleep(0.1)
        if (found := await query("PRAGMA user_version")) != (tenant,):
            raise ValueError(f"the job of tenant {tenant} has read tenant {found}")


@task
def checkout(key):
    """Work long enough to be running when a drain begins, then call asynchronous code and enqueue a task."""
    with running("checkout", key):
        time.sleep(0.8)
        async_to_sync(asyncio.sleep)(0)
        child = f"{key}.{time.monotonic_ns()}"
        with accepting("receipt", child):
            receipt.enqueue(child)
