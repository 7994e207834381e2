from fastapi.testclient import TestClient
from main import app, charge
from myapp import payments
from opentelemetry import trace

trace_ids = []
payments.charge.side_effect = lambda _: trace_ids.append(trace.get_current_span().get_span_context().trace_id)

with TestClient(app):
    with trace.get_tracer("shop").start_as_current_span("request") as request:
        job = charge.enqueue_sync(17)
    job.result_sync()
assert trace_ids == [request.get_span_context().trace_id]
