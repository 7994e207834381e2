import asyncio
import time

from asgiref.sync import async_to_sync

from ..recording import accepting, running

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task


@task
def receipt(key):
    with running("receipt", key):
        return key


@task
async def notify(key):
    with running("notify", key):
        await asyncio.sleep(0.3)


@task
def checkout(key):
    """Work long enough to be running when a drain begins, then call asynchronous code and enqueue a task."""
    with running("checkout", key):
        time.sleep(0.8)
        async_to_sync(asyncio.sleep)(0)
        child = f"{key}.{time.monotonic_ns()}"
        with accepting("receipt", child):
            receipt.enqueue(child)
