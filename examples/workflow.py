"""Run a workflow that splits a document into pages, reads the pages in parallel, and mails the text.

    python examples/workflow.py

`flow.add` returns a placeholder for the step's result, and passing it to another step creates a dependency. `flow.map`
creates one job per page. One page is unreadable at first, so the workflow fails and sends no mail. The example then
fixes the page and retries the workflow, which continues from the failed step.

The document and the mail are plain files, so the example needs no other packages.
"""

import asyncio
import tempfile
from pathlib import Path

import zhero

PAGES = ["Invoice 17\n2 chairs  80", "1 lamp  35\n", "\N{REPLACEMENT CHARACTER}"]


@zhero.task
def split(document: Path) -> list[Path]:
    """Write each page to its own file, and return the paths, which are smaller than the contents."""
    pages: list[Path] = []
    for number, page in enumerate(document.read_text(encoding="utf-8").split("\f"), 1):
        pages.append(document.with_suffix(f".{number}"))
        pages[-1].write_text(page, encoding="utf-8")
    return pages


@zhero.task(executor="process", timeout=30)
def read_page(page: Path) -> str:
    text = page.read_text(encoding="utf-8")
    if "\N{REPLACEMENT CHARACTER}" in text:
        raise ValueError(f"page {page.suffix[1:]} is unreadable")
    return " ".join(text.split())


@zhero.task
def send(texts: list[str], to: str, outbox: Path) -> str:
    mail = outbox / f"{to}.txt"
    mail.write_text("\n".join(texts), encoding="utf-8")
    return f"{len(texts)} pages sent to {to}"


@zhero.task
def clean_up(document: Path, texts: list[str] | None) -> None:
    """Run even if a page fails. In that case `texts` is None, and the page files are needed for the retry."""
    print("clean up:", "all pages were read" if texts is not None else "keeping the pages for a retry")


async def main(folder: Path) -> None:
    document = folder / "invoice.txt"
    document.write_text("\f".join(PAGES), encoding="utf-8")
    async with zhero.Node(tasks=[split, read_page, send, clean_up], workers=2) as node:
        flow = zhero.Flow("invoice 17")
        pages = flow.add(split, document)
        texts = flow.map(read_page, pages)
        flow.add(send, texts, "ann@example.com", folder)
        flow.add(clean_up, document, texts, run_on="ended")

        job = await flow.enqueue()
        try:
            await job.result(timeout=30)
        except zhero.JobFailed as error:
            print("failed:", str(error).partition("ValueError: ")[2])
        print("sent:", (folder / "ann@example.com.txt").exists())

        document.with_suffix(".3").write_text("Thank you!", encoding="utf-8")
        await node.retry(job.id)
        print("retried:", await job.result(timeout=30))
        print((folder / "ann@example.com.txt").read_text(encoding="utf-8"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory)))
