"""A job can terminate the processes that it forks."""

import signal
import subprocess
import sys

import pytest

from tests.support.seeds import variants

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs fork")]

PROGRAM = """
import multiprocessing, os, signal, sys, threading, time, zhero

@zhero.task(executor=sys.argv[1])
def terminate_child():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
    child.start()
    child.terminate()
    child.join(20)
    child.kill()
    return child.exitcode

def ask():
    try:
        while node.state != "running":
            time.sleep(0.02)
        print(node.enqueue_sync(terminate_child).result_sync(40))
    finally:
        os.kill(os.getpid(), signal.SIGTERM)

if __name__ == "__main__":
    node = zhero.Node([terminate_child], data_dir="none")
    threading.Thread(target=ask).start()
    zhero.run(node)
"""


@pytest.mark.parametrize("executor", variants(["thread", "process"], in_ci=["thread"]))
def test_sigterm_terminates_a_process_forked_by_a_job(tmp_path, executor):
    (tmp_path / "app.py").write_text(PROGRAM.replace("sys.argv[1]", repr(executor)))
    done = subprocess.run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True, text=True, timeout=90)
    assert done.stdout.split() == [str(-signal.SIGTERM)], done.stderr
