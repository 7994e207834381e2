import socket
from unittest.mock import patch

import main
from fastapi.testclient import TestClient
from origins import Origin

import zhero

with TestClient(main.app), patch.object(main.log, "info") as info:
    main.request_id.set("7f3a")
    main.refund.enqueue_sync(17).result_sync()
    assert info.call_args.args[1:] == ("refund", "7f3a")

node = zhero.Node(tasks=[main.refund], middleware=[Origin()])
node.start()
with patch("origins.print") as printed:
    main.refund.enqueue_sync(18).result_sync()
printed.assert_called_once_with("enqueued on", socket.gethostname())
node.stop()
