"""The shop's views."""

import json
import os

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.tasks.exceptions import TaskResultDoesNotExist
from django.urls import path

from .models import Order
from .tasks import reserve_items, send_receipt


@transaction.atomic  # With the outbox, the order and its jobs are committed together.
def pay(request: HttpRequest) -> JsonResponse:
    order = json.loads(request.body)
    Order.objects.create(contents=order)
    reserve_items.enqueue_sync([item["name"] for item in order["items"]])
    result = send_receipt.enqueue(order)
    return JsonResponse({"id": result.id, "worker": os.getpid()}, status=202)


def get_receipt(request: HttpRequest, result_id: str) -> JsonResponse:
    try:
        result = send_receipt.get_result(result_id)
    except TaskResultDoesNotExist:  # The id is unknown, or the job is still in the outbox.
        return JsonResponse({"status": "UNKNOWN", "receipt": None})
    receipt = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "receipt": receipt})


urlpatterns = [path("orders", pay), path("receipts/<result_id>", get_receipt)]
