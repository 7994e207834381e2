"""Start a node, enqueue a job and wait for its result.

    python examples/hello.py

`enqueue` returns when the job is accepted. `result` waits until the job has finished. If the job failed, `result`
raises `JobFailed`, which contains the task's traceback.
"""

import asyncio

import zhero


@zhero.task
async def greet(name: str, greeting: str = "hello") -> str:
    return f"{greeting} {name}"


@zhero.task
async def divide(a: int, b: int) -> float:
    return a / b


async def main() -> None:
    async with zhero.Node(tasks=[greet, divide]):
        job = await greet.enqueue("Ann")
        print("result:", await job.result(timeout=5))

        print("inline, no queue:", await greet.run("Bob", greeting="good morning"))

        failing = await divide.enqueue(1, 0)
        try:
            await failing.result(timeout=5)
        except zhero.JobFailed as error:
            print("failed:", error)


if __name__ == "__main__":
    asyncio.run(main())
