from pathlib import Path

from imports import import_products
from myapp import database

import zhero

upload = Path("products.csv").resolve()
upload.write_text("".join(f"{number},product {number}\n" for number in range(2500)))
database.upsert_products.side_effect = [None, None, ConnectionError, None]

node = zhero.Node(tasks=[import_products])
node.start()
assert import_products.enqueue_sync(upload).result_sync() == 2500
node.stop()
assert [call.args[0][0][0] for call in database.upsert_products.call_args_list] == ["0", "1000", "2000", "2000"]
