"""Use zhero without asyncio. The node runs its own event loop in a background thread.

    python examples/sync_program.py

You can call `enqueue_soon` and `result_sync` from any thread, including from a task. A job releases its worker slot
while it waits for another job, so this example works with a single slot.
"""

import threading

import zhero


@zhero.task
def resize(picture: str, width: int) -> str:
    where = "the main thread" if threading.current_thread() is threading.main_thread() else "another thread"
    return f"{picture} at {width}, resized in {where}"


@zhero.task
def publish(picture: str) -> list[str]:
    jobs = [resize.enqueue_soon(picture, width) for width in (200, 800)]
    return [job.result_sync(timeout=5) for job in jobs]


def main() -> None:
    node = zhero.Node(tasks=[resize, publish], workers=1)
    node.start()
    try:
        job = publish.enqueue_soon("cat.png")
        job.wait_accepted(timeout=5)
        print("accepted")
        for line in job.result_sync(timeout=5):
            print(line)
    finally:
        lost = node.stop()
    print("lost jobs:", lost)


if __name__ == "__main__":
    main()
