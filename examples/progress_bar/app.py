"""FastAPI with a progress bar that survives a reload of the page and a restart of the server.

Run this command in `examples/progress_bar`, and open http://localhost:8000:

    uvicorn --reload app:app

Start an export, and then reload the page or save this file. The job continues from its checkpoint.
"""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from fastapi import FastAPI, HTTPException
from fastapi.responses import FileResponse

import zhero
from zhero.fastapi import lifespan, router


@dataclass
class Report:
    pages: int


@zhero.task(result_ttl=timedelta(hours=1))
async def export(pages: int) -> Report:
    job = zhero.current()
    for page in range((job.saved or 0) + 1, pages + 1):
        await asyncio.sleep(0.1)  # simulates exporting the page
        await job.save(page)
        job.progress(page, pages, f"page {page} of {pages}")
    return Report(pages=pages)


# A stopping server interrupts the export after a second, so that the page is not unreachable for long.
app = FastAPI(lifespan=lifespan(tasks=[export], drain_timeout=1))
# A real application checks here that the job belongs to the user.
app.include_router(router(lambda request, job_id: True), prefix="/jobs")


@app.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/exports", status_code=202)
async def start_export(pages: int) -> str:
    return (await export.enqueue(pages)).id


@app.get("/exports/{job_id}")
async def get_report(job_id: str) -> str:
    try:
        job = await export.get_job(job_id)
        report = await job.result(timeout=10)
    except zhero.JobNotFound, zhero.JobFailed, TimeoutError:
        raise HTTPException(404, "no such report") from None
    return f"exported {report.pages} pages"
