"""A module of the cutover tests. It does what tests/src/cutover/module.rs does, except for `shop`."""

import asyncio
import json
import os
import signal
import time
from collections.abc import Awaitable, Callable

from meshbus import Broker, Event, MeshError, Reject, Retry, Subscription, ToolCall, connect

SECOND = 1_000_000
CONFIG = json.loads(os.environ["MESH_CUTOVER_MODULE"])


def seconds(duration: dict[str, int]) -> float:
    return duration["secs"] + duration["nanos"] / 1e9


def now() -> int:
    return time.time_ns() // 1000


def log(record: object) -> None:
    with open(f"logs/{CONFIG['name']}.jsonl", "a") as file:
        file.write(json.dumps([now(), record]) + "\n")


async def handle(event: Event) -> None:
    started = now()
    stream, number = event.data
    if event.name == "invalid":
        raise Reject("invalid on purpose")
    is_failing = event.name == "flaky" and number // SECOND % 4 == 0 and started < number + 5 * SECOND
    if is_failing:
        raise Retry("too early", 1)
    if event.name == "slow":
        await asyncio.sleep(2)
    log({"Handled": {"stream": stream, "number": number, "interrupted": event.interrupted, "started": started}})


async def double(call: ToolCall) -> object:
    number, delay = call.input
    return await asyncio.sleep(seconds(delay), number * 2)


class Module:
    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.stopped = asyncio.Event()
        self.was_healthy: bool | None = None

    async def publish_tick(self) -> None:
        if not os.path.exists("traffic"):
            return log("Idle")
        stream = f"{CONFIG['name']}.tick"
        number = now()
        try:
            published = await self.broker.publish("tick", [stream, number], id=f"{stream}-{number}")
        except MeshError as error:
            return log({"PublishFailed": str(error)})
        backend = "Nats" if published.sequence else "RabbitMq"
        log({"Published": {"stream": stream, "number": number, "backend": backend, "started": number}})

    async def call_tool(self) -> None:
        if not os.path.exists("traffic"):
            return
        number = now()
        try:
            reply = await self.broker.request(f"{CONFIG['callee']}.double", [number, {"secs": 0, "nanos": 0}])
        except MeshError as error:
            reply = error
        log("Called" if reply == number * 2 else {"CallFailed": str(reply)})

    async def log_health(self) -> None:
        healthy = (await self.broker.health()).healthy
        if healthy != self.was_healthy:
            log({"Health": {"process": CONFIG["process"], "healthy": healthy}})
        self.was_healthy = healthy

    async def repeat(self, interval: float, step: Callable[[], Awaitable[None]]) -> None:
        while not self.stopped.is_set():
            await asyncio.gather(step(), asyncio.sleep(interval))


async def main() -> None:
    async with await connect(f"modules/{CONFIG['name']}.toml") as broker:
        await broker.handle("double", double)
        ordered_by = "/0" if CONFIG["ordered"] else None
        await broker.subscribe_all(Subscription(pattern, handle, ordered_by) for pattern in CONFIG["consumes"])

        module = Module(broker)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, module.stopped.set)
        loops = [module.repeat(0.1, module.log_health)]
        if CONFIG["role"] == "Ring":
            interval = seconds(CONFIG["interval"])
            loops += [module.repeat(interval, module.publish_tick), module.repeat(5 * interval, module.call_tool)]
        await asyncio.gather(*loops)


asyncio.run(main())
