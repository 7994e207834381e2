"""Run CPU-bound work in child processes, which use other cores, do not block the event loop, and can be killed.

    python examples/processes.py

A child process imports this file to find the task. Tasks must therefore be defined at the top level, and the code that
starts the node must be under `if __name__ == "__main__"`. If a run exceeds its `timeout`, it is interrupted.
"""

import asyncio
import os

import zhero


@zhero.task(executor="process")
def count_primes(below: int) -> tuple[int, int]:
    """Return the number of primes below the limit, and the id of the process that counted them."""
    count = sum(all(n % divisor for divisor in range(2, int(n**0.5) + 1)) for n in range(2, below))
    return count, os.getpid()


@zhero.task(executor="process", timeout=0.5)
def loop_forever() -> None:
    while True:
        pass


@zhero.task(executor="process")
def crash() -> None:
    os.abort()


async def main() -> None:
    async with zhero.Node(tasks=[count_primes, loop_forever, crash], workers=2):
        jobs = [await count_primes.enqueue(below) for below in (10_000, 20_000)]
        endless = await loop_forever.enqueue()

        for job in jobs:
            count, pid = await job.result(timeout=30)
            print("primes:", count, "counted in this process" if pid == os.getpid() else "counted in a child process")
        for failing in (endless, await crash.enqueue()):
            try:
                await failing.result(timeout=30)
            except zhero.JobFailed as error:
                print(f"{type(error).__name__}: {error}")
        job = await count_primes.enqueue(100)
        count, _ = await job.result(timeout=30)
        print("the node still works:", count)


if __name__ == "__main__":
    asyncio.run(main())
