"""The shop's tests."""

from django.test import TestCase

from zhero.testing import override_node

from .tasks import reserve_items, send_receipt


class OrderTest(TestCase):
    def test_order_reserves_its_items_and_gets_a_receipt(self) -> None:
        order = {"number": 17, "items": [{"name": "lamp", "cents": 1999}]}
        with override_node(workers=0) as queue:
            with self.captureOnCommitCallbacks(execute=True):
                self.client.post("/orders", order, "application/json")
            assert queue.enqueued(reserve_items) == [{"names": ["lamp"]}]
            assert queue.enqueued(send_receipt) == [{"order": order}]
