"""An application with durable steps in each executor. Every step appends a line to the file `$STEPS_LOG`.

Run it as a program to start a node. With `$STEPS_VERSION` = 2, every job has an additional first step.
"""

import asyncio
import os
import time

import zhero

COUNT = 8
STEP_S = 0.1
approval = zhero.Message("approval", int)


def log(name):
    with open(os.environ["STEPS_LOG"], "a") as file:
        file.write(f"{zhero.current().job_id} {name} {zhero.current().step_key} {os.environ['ZHERO_NAME']}\n")
    return name


@zhero.step
async def work(name):
    log(name)
    await asyncio.sleep(STEP_S)
    return name


@zhero.step
def work_sync(name):
    log(name)
    time.sleep(STEP_S)
    return name


@zhero.step
def added():
    log("added")


def is_new():
    return os.environ["STEPS_VERSION"] == "2"


@zhero.task(name="on_loop")
async def on_loop():
    async def branch(prefix):
        return [await work(f"{prefix}{number}") for number in range(COUNT)]

    if is_new() and zhero.patched("added"):
        await asyncio.to_thread(added)
    names = await asyncio.gather(branch("a"), branch("b"))
    answer = await approval.receive()
    await zhero.sleep(1.1)
    return [*names[0], *names[1], answer, await work("end")]


def plain():
    if is_new() and zhero.patched("added"):
        added()
    names = [work_sync(f"a{number}") for number in range(COUNT)]
    answer = approval.receive_sync()
    zhero.sleep_sync(1.1)
    return [*names, answer, work_sync("end")]


@zhero.task(name="in_thread")
def in_thread():
    return plain()


@zhero.task(name="in_child", executor="process")
def in_child():
    return plain()


if __name__ == "__main__":
    zhero.run(zhero.Node([on_loop, in_thread, in_child]))
