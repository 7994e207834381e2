"""The shop's views."""

from __future__ import annotations

import json
import os

from django.http import HttpRequest, JsonResponse
from django.urls import path

from .tasks import reserve_items, send_receipt


def pay(request: HttpRequest) -> JsonResponse:
    order = json.loads(request.body)
    reserve_items.enqueue_sync([item["name"] for item in order["items"]])
    result = send_receipt.enqueue(order)
    return JsonResponse({"id": result.id, "worker": os.getpid()}, status=202)


def get_receipt(request: HttpRequest, result_id: str) -> JsonResponse:
    result = send_receipt.get_result(result_id)
    receipt = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "receipt": receipt})


urlpatterns = [path("orders", pay), path("receipts/<result_id>", get_receipt)]
