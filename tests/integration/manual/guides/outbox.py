from db import Base, engine
from fastapi.testclient import TestClient
from main import app
from myapp import mailer, wait_until
from tracking import change_email, order_changed

import zhero


@zhero.task
def track() -> str:
    return order_changed.receive_sync()


Base.metadata.create_all(engine)
with TestClient(app) as client:
    assert client.post("/orders?email=ann@example.com").json()["job"]
    wait_until(lambda: mailer.send.call_count == 1)
    mailer.send.assert_called_with("ann@example.com", "Your receipt")

    client.put("/orders/1/email?email=bob@example.com")
    wait_until(lambda: mailer.send.call_count == 2)
    mailer.send.assert_called_with("bob@example.com", "Your receipt")

node = zhero.Node([track])
node.start()
job = track.enqueue_sync()
change_email(1, "eve@example.com", job.id)
assert job.result_sync(30) == "eve@example.com"
node.stop()
