"""Takes one sample with the Python SDK, nats-py or FastStream, as benches/src/load.rs does with the other clients.

Arguments: the client, the workload, the directory with the credentials, the broker's process ID, its URL, the number
of operations in flight, and the number of lines in an order. All clients check each payload with the same pydantic model.
"""

import asyncio
import itertools
import json
import os
import re
import ssl
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

from pydantic import BaseModel

WARM_UP = 0.5
SAMPLE = 2
# The SDK's prefetch count with default settings.
PREFETCH = 80

client, workload, directory, broker_id, url = sys.argv[1:6]
IN_FLIGHT, LINE_COUNT = map(int, sys.argv[6:])
# The publishers that wait for a handler to receive their event, by order number.
unhandled: dict[int, asyncio.Future[None]] = {}
numbers = itertools.count()


class Line(BaseModel):
    article: str
    quantity: int
    price: float
    gift: bool


class Order(BaseModel):
    number: int
    customer: str
    lines: list[Line]


LINES = [Line(article="lamp-0012345", quantity=quantity, price=19.99, gift=False) for quantity in range(LINE_COUNT)]


async def receive(order: Order) -> None:
    if handled := unhandled.pop(order.number, None):
        handled.set_result(None)


async def echo(order: Order) -> Order:
    return order


@asynccontextmanager
async def mesh():
    from meshbus import Service

    def env(module):
        return {"MESH_CREDENTIAL": f"{directory}/n1.{module}.json", "MESH_STATE": directory}

    sender = Service("m0", emits=["placed"], calls=["m1.echo"], env=env("m0"))
    receiver = Service("m1", env=env("m1"))
    receiver.on("m0.placed")(receive)
    receiver.serve("echo")(echo)
    publisher = sender.blocking if client == "PythonBlocking" else sender
    async with receiver, sender if publisher is sender else nullcontext():
        yield partial(publisher.request, "m1.echo") if workload == "Calls" else partial(publisher.publish, "placed")


@asynccontextmanager
async def nats_py() -> AsyncIterator[Callable[[Order], Awaitable[object]]]:
    """Uses the SDK's stream and pull consumer. The broker confirms each event, and each is acknowledged."""
    import nats

    sender, receiver = [await nats.connect(url, tls=ssl.create_default_context()) for _ in range(2)]
    stream = sender.jetstream()
    consumer = await receiver.jetstream().pull_subscribe_bind("n1_m1", "EVENTS")

    async def consume() -> None:
        while True:
            with suppress(TimeoutError):
                for event in await consumer.fetch(IN_FLIGHT):
                    await receive(Order.model_validate_json(event.data))
                    await event.ack()

    async def reply(call: nats.aio.msg.Msg) -> None:
        await call.respond(Order.model_validate_json(call.data).model_dump_json().encode())

    async def send(order: Order) -> object:
        body = order.model_dump_json().encode()
        if workload == "Calls":
            return json.loads((await sender.request("mesh.tools.m1.echo", body, timeout=30)).data)
        return await stream.publish("mesh.events.m0.placed", body, headers={"Nats-Msg-Id": str(uuid.uuid4())})

    await receiver.subscribe("mesh.tools.m1.echo", "serve", reply)
    await receiver.flush()
    consuming = asyncio.create_task(consume())
    yield send
    consuming.cancel()


def security():
    from faststream.security import BaseSecurity

    return BaseSecurity(ssl.create_default_context(), use_ssl=True)


@asynccontextmanager
async def faststream_on_nats():
    """Uses the SDK's stream and pull consumer. The broker confirms each event, and each is acknowledged."""
    from faststream import AckPolicy
    from faststream.nats import JStream, NatsBroker, PullSub

    subject = "mesh.events.m0.placed"
    sender, receiver = [NatsBroker(url, security=security(), logger=None) for _ in range(2)]
    consumer = {"stream": JStream("EVENTS", declare=False), "durable": "n1_m1", "pull_sub": PullSub(IN_FLIGHT)}
    receiver.subscriber(subject, ack_policy=AckPolicy.NACK_ON_ERROR, **consumer)(receive)
    async with sender, receiver:
        await receiver.start()
        yield lambda order: sender.publish(order, subject, stream="EVENTS", headers={"Nats-Msg-Id": str(uuid.uuid4())})


@asynccontextmanager
async def faststream_on_rabbitmq():
    """Uses the SDK's exchange and quorum queue, with persistent messages, confirmations and acknowledgements."""
    from faststream import AckPolicy
    from faststream.rabbit import Channel, RabbitBroker, RabbitExchange, RabbitQueue

    channel = {"prefetch_count": PREFETCH, "publisher_confirms": True}
    sender, receiver = [RabbitBroker(url, security=security(), logger=None, default_channel=Channel(**channel)) for _ in range(2)]
    receiver.subscriber(RabbitQueue("n1.m1.events", declare=False), ack_policy=AckPolicy.NACK_ON_ERROR)(receive)
    exchange = RabbitExchange("mesh.events", declare=False)
    async with sender, receiver:
        await receiver.start()
        yield lambda order: sender.publish(order, exchange=exchange, routing_key="m0.placed", persist=True)


async def run_for(send, in_flight, duration):
    """Keeps `in_flight` operations running, and returns their sorted latencies in milliseconds."""
    end = time.perf_counter() + duration
    latencies = []

    def orders() -> Iterator[Order]:
        """Yields orders until the end, and times what the caller does with each."""
        while (start := time.perf_counter()) < end:
            yield Order(number=next(numbers), customer="Ada Smith", lines=LINES)
            latencies.append(1000 * (time.perf_counter() - start))

    def repeat_blocking() -> None:
        for order in orders():
            send(order)

    async def repeat():
        if client == "PythonBlocking":
            return await asyncio.to_thread(repeat_blocking)
        for order in orders():
            # A loop with one event in flight waits only for the broker, as a blocking one must.
            if workload == "Calls" or IN_FLIGHT == 1:
                await send(order)
            else:
                handled = unhandled[order.number] = asyncio.Future()
                await send(order)
                await handled

    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    return sorted(latencies)


def proc(process, file):
    return Path(f"/proc/{process}/{file}").read_text()


def cpu_micros(processes):
    return 10_000 * sum(int(ticks) for it in processes for ticks in proc(it, "stat").split(") ")[1].split()[11:13])


async def main():
    faststream = faststream_on_rabbitmq if url.startswith("amqp") else faststream_on_nats
    async with {"FastStream": faststream, "NatsPy": nats_py}.get(client, mesh)() as send:
        await run_for(send, IN_FLIGHT, WARM_UP)
        children = " ".join(file.read_text() for file in Path("/proc/self/task").glob("*/children"))
        clients = [os.getpid(), *children.split()]
        sequential = await run_for(send, 1, WARM_UP)
        client_cpu, broker_cpu, start = cpu_micros(clients), cpu_micros([broker_id]), time.perf_counter()
        latencies = await run_for(send, IN_FLIGHT, SAMPLE)
        count = len(latencies)
        sample = {
            "rate": count / (time.perf_counter() - start),
            "p50": latencies[count // 2],
            "p99": latencies[count * 99 // 100],
            "sequential": sequential[len(sequential) // 2],
            "client_cpu": (cpu_micros(clients) - client_cpu) / count,
            "broker_cpu": (cpu_micros([broker_id]) - broker_cpu) / count,
            "memory": sum(int(re.search(r"VmHWM:\s*(\d+)", proc(it, "status"))[1]) for it in clients) * 1024 / 1e6,
        }
        # The last acknowledgements follow their handlers. RabbitMQ's queue is used again.
        await asyncio.sleep(WARM_UP)
    print(json.dumps(sample))


asyncio.run(main())
