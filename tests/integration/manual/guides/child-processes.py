from pathlib import Path

import pytest
from myapp import wait_until
from videos import transcode

import zhero


@zhero.task(executor="process", timeout="1s")
def transcode_briefly(source: Path) -> Path:
    return transcode(source)


if __name__ == "__main__":
    node = zhero.Node(tasks=[transcode, transcode_briefly])
    node.start()
    assert transcode.enqueue_sync(Path("cat.mov")).result_sync().read_text() == "converted"

    with pytest.raises(zhero.JobTimedOut):
        transcode_briefly.enqueue_sync(Path("endless.mov")).result_sync()
    assert Path("endless.started").exists()
    wait_until(lambda: not Path("endless.part").exists())
    node.stop()
