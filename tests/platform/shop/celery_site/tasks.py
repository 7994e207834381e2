import time

from celery import Celery

import zhero

from ..recording import PlannedFailure, running

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def checkout(key):
    """Work long enough to be running when a drain begins."""
    with running("checkout", key, in_child=True):
        time.sleep(0.8)


@app.task
def receipt(key):
    with running("receipt", key, in_child=True):
        pass


@app.task(bind=True, autoretry_for=[PlannedFailure], default_retry_delay=1)
def charge(self, key):
    with running("charge", key, in_child=True):
        if not self.request.retries:
            raise PlannedFailure


@app.task
def tick():
    with running("tick", zhero.current().job_id, in_child=True):
        pass
