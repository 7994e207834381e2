"""A web application for containers. `compose.yaml` and `kubernetes.yaml` contain all of its zhero settings.

curl -X POST 'localhost:8000/orders/17?delay=60'    # returns a job id
curl localhost:8000/receipts/ID                     # replace the web containers meanwhile: the job still runs
"""

from fastapi import FastAPI, HTTPException

import zhero
import zhero.web
from zhero.fastapi import Node, lifespan

app = FastAPI(lifespan=lifespan(tasks="jobs.py"))
app.mount("/jobs", zhero.web.app())  # the probes, and the dashboard and metrics behind their tokens


@app.post("/orders/{number}", status_code=202)
async def pay(number: int, node: Node, delay: float = 0) -> str:
    job = await node.enqueue("send_receipt", {"order": number}, run_in=delay or None)
    return job.id


@app.get("/receipts/{job_id}")
async def get_receipt(job_id: str, node: Node) -> str:
    try:
        return str(await node.result(job_id, timeout=30))
    except zhero.JobNotFound:
        raise HTTPException(404, "unknown or expired job") from None
    except TimeoutError:
        raise HTTPException(504, "the job has not finished yet") from None
