from db import Base, engine
from fastapi.testclient import TestClient
from main import app
from myapp import mailer, wait_until

Base.metadata.create_all(engine)
with TestClient(app) as client:
    assert client.post("/orders?email=ann@example.com").json()["job"]
    wait_until(lambda: mailer.send.call_count == 1)
    mailer.send.assert_called_with("ann@example.com", "Your receipt")

    client.put("/orders/1/email?email=bob@example.com")
    wait_until(lambda: mailer.send.call_count == 2)
    mailer.send.assert_called_with("bob@example.com", "Your receipt")
