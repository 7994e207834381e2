"""The requests of the Django project. They use the same registry as the main application, with other handlers."""

from datetime import timedelta

from django.http import HttpResponse
from django.urls import re_path
from django.utils import timezone

from ..recording import accepting, record
from ..routes import follow_up, respond, route
from .tasks import checkout, export, notify, receipt


@route(every_s=0.3)
async def send_checkout(node, key):
    with accepting("checkout", key):
        await checkout.aenqueue(key)


@route(every_s=1)
async def send_exports(node, key):
    jobs = [{"key": f"{key}.{tenant}", "tenant": tenant} for tenant in range(1, 5)]
    with accepting("export", *[job["key"] for job in jobs]):
        await export.enqueue_many(jobs)


@route(every_s=0.3)
async def send_delayed(node, key):
    with accepting("notify", key, delay_s=4):
        await notify.using(run_after=timezone.now() + timedelta(seconds=4)).aenqueue(key)


@route(every_s=0.3)
async def send_for_result(node, key):
    with accepting("receipt", key):
        result = await receipt.aenqueue(key)
    return follow_up(read_result, f"{key},{result.id}", after_s=2)


@route()
async def read_result(node, argument):
    key, result_id = argument.split(",")
    result = await receipt.aget_result(result_id)
    if result.is_finished and result.return_value != key:
        raise ValueError(f"task {key} returned {result.return_value!r}")


@route()
async def record_state(node, key):
    """Django's API cannot list tasks. A task that failed for good appears in the log instead."""
    record("state", stored=[], dead=[])
    return True


async def view(request):
    status, body = await respond(None, request.path)
    return HttpResponse(body, status=status)


urlpatterns = [re_path("", view)]
