"""A Django site with a view that computes and a view that enqueues. Each gunicorn worker opens its own producer."""

import asyncio
import importlib
import os
import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path
from load import render
from producer import await_if_needed

REPORT_S = 0.2

producer = importlib.import_module(os.environ["BENCH_MODULE"]).Producer()


def report(request: HttpRequest) -> HttpResponse:
    until = time.thread_time() + REPORT_S
    while time.thread_time() < until:
        render()
    return HttpResponse()


def order(request: HttpRequest, number: int) -> HttpResponse:
    producer.one(number)
    return HttpResponse()


async def open_producer() -> None:
    await await_if_needed(producer.open())
    if meet := getattr(producer, "meet", None):
        await meet(int(os.environ["WEB_CONCURRENCY"]))


urlpatterns = [path("report", report), path("order/<int:number>", order)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["localhost"])
application = get_wsgi_application()
asyncio.run(open_producer())
print("site is ready", flush=True)
