"""Failed jobs in the journals and on the nodes of 0.5.0, which evicts all but 10,000 of them without a log entry."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.released import CURRENT, Deployment

pytestmark = pytest.mark.release

APPLICATION = """
import logging, os, sys, zhero
logging.basicConfig(level="WARNING")
logging.getLogger("zhero").addFilter(lambda record: "job failed" not in record.getMessage())

@zhero.task(announce=False, result_ttl=0)
async def send(order=0):
    if not os.path.exists("repaired"):
        raise ConnectionError("the mail server is down")

async def fail(count):
    await send.enqueue_many({"order": order} for order in range(count))

hub = zhero.Node([send], name=sys.argv[1], data_dir=sys.argv[1], cluster="failed")
"""


@pytest.mark.parametrize("primary_version", [CURRENT, "0.5.0"])
def test_mixed_cluster_keeps_working_with_many_failed_jobs(tmp_path: Path, primary_version: str) -> None:
    with Deployment(tmp_path, APPLICATION) as deployment:
        primary = deployment.start(primary_version, "primary")
        backup = deployment.start("0.5.0" if primary_version == CURRENT else CURRENT, "backup")
        primary.wait_until("len((await hub.status()).members) == 2")
        primary("fail(10_300)")
        primary.wait_until("(await hub.stats()).totals['dead'] == 10_300")
        old, new = (backup, primary) if primary_version == CURRENT else (primary, backup)
        kept_count = new("(await hub.status()).dead")
        assert kept_count == (10_300 if primary is new else 10_000)
        (tmp_path / "repaired").touch()
        assert new("hub.retry_failed()") == kept_count
        new.wait_until(f"(await hub.stats()).totals['succeeded'] == {kept_count}")
        old.stop()
        assert new("(await hub.status()).dead") <= 10_300 - kept_count
        assert new("(await hub.stats()).totals['succeeded']") == kept_count
        new.stop()
