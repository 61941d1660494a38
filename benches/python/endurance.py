"""A module of the endurance test. benches/src/endurance/module.rs describes what it does."""

import asyncio
import itertools
import json
import os
import time

from meshbus import Broker, Event, MeshError, Reject, connect

KEYS = 8
FAULT_MS = 2000

INTERVAL = int(os.environ["INTERVAL_MS"]) / 1000
MODULE = os.environ["MODULE"]
NODE = os.path.basename(os.getcwd())
LOG = os.open(f"../logs/{MODULE}.jsonl", os.O_WRONLY | os.O_APPEND)


def now() -> int:
    return time.time_ns() // 1_000_000


def log(outcome: str, tick: object, interrupted: bool = False) -> None:
    record = dict(at=now(), node=NODE, process=os.getpid(), outcome=outcome, tick=tick, interrupted=interrupted)
    os.write(LOG, (json.dumps(record) + "\n").encode())


async def handle(event: Event) -> None:
    tick = event.data
    if tick["faulty"] and tick["sequence"] % 100 == 25:
        await asyncio.sleep(FAULT_MS / 1000)
    if tick["faulty"] and tick["sequence"] % 100 == 75 and now() < tick["sent"] + FAULT_MS:
        log("failed", tick, event.interrupted)
        raise RuntimeError("too early")
    if tick["faulty"] and tick["sequence"] % 500 == 499:
        log("rejected", tick, event.interrupted)
        raise Reject("invalid on purpose")
    log("handled", tick, event.interrupted)


async def publish(broker: Broker, index: int) -> None:
    key = f"{now()}-{os.getpid()}-{index}"
    for sequence in itertools.count():
        while not os.path.exists("../traffic"):
            await asyncio.sleep(INTERVAL)
        started = time.monotonic()
        tick = dict(key=key, sequence=sequence, faulty=index == 0, sent=now())
        while True:
            try:
                await broker.publish("tick", tick, id=f"{key}-{sequence}")
                break
            except MeshError:
                log("unconfirmed", tick)
                await asyncio.sleep(INTERVAL)
        log("confirmed", tick)
        await asyncio.sleep(started + INTERVAL - time.monotonic())


async def main() -> None:
    async with await connect(os.environ["MESH_MANIFEST"]) as broker:
        ordered_by = "/key" if MODULE.endswith("-ordered") else None
        await broker.subscribe(os.environ["CONSUMES"], handle, ordered_by=ordered_by)
        publishers = [asyncio.create_task(publish(broker, index)) for index in range(KEYS)]
        await broker.run()
        for publisher in publishers:
            publisher.cancel()


asyncio.run(main())
