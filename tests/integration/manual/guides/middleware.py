from unittest.mock import patch

import main
import signups
from fastapi.testclient import TestClient
from myapp import mail, wait_until

with TestClient(main.app), patch.object(main.log, "info") as info:
    main.refund.enqueue_sync(17).result_sync()
    assert info.call_args.args[1] == "refund"

with TestClient(signups.app) as client:
    client.post("/signups?email=ann@example.com", headers={"X-Request-Id": "7f3a"})
    wait_until(lambda: mail.send.await_count)
    mail.send.assert_awaited_once_with("ann@example.com", "Welcome", request_id="7f3a")
