"""The requests of the Celery project. They use the same registry as the main application, with other handlers."""

from django.http import HttpResponse
from django.urls import re_path

import zhero

from ..recording import accepting, record
from ..routes import respond, route
from .tasks import charge, checkout, receipt


@route(every_s=0.4)
async def send_chain(node, key):
    # A step that runs again after a fault sends the next step again, so only a run without faults can count the second.
    with accepting("checkout", key), accepting("receipt", *([] if checkout.acks_late else [key])):
        (checkout.si(key) if checkout.acks_late else checkout.si(key) | receipt.si(key)).delay()


@route(every_s=0.4)
async def send_delayed(node, key):
    with accepting("receipt", key, delay_s=4):
        receipt.apply_async([key], countdown=4)


@route(every_s=0.4)
async def send_retried(node, key):
    with accepting("charge", key):
        charge.delay(key)


@route(every_s=0)
async def start_schedules(node, key):
    record("schedule", task="tick", pause_s=0)


@route()
async def record_state(node, key):
    dead = (await zhero.get_hub().failed_jobs()).values()
    record("state", stored=[], dead=[[job.name.rpartition(".")[2], job.params.get("key"), job.error] for job in dead])
    return True


async def view(request):
    status, body = await respond(None, request.path)
    return HttpResponse(body, status=status)


urlpatterns = [re_path("", view)]
