from caches import drop_cached
from myapp import cache, mail

import zhero
from tasks import Address, confirm_shipment

node = zhero.Node(tasks=[confirm_shipment, drop_cached], name="web-1")
node.start()
confirm_shipment.enqueue_sync("ann@example.com", Address("Main Street", "Bonn")).result_sync()
mail.send.assert_awaited_once_with("ann@example.com", "Your order is on its way to Bonn")

outcomes = drop_cached.enqueue_sync("users").result_sync()
assert outcomes.ok
assert outcomes.results() == {"web-1": None}
cache.delete.assert_called_once_with("users")
node.stop()
