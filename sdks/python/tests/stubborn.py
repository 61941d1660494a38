"""A module whose handler never finishes its first run. The event's data says how it waits."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress

from meshbus import Event, connect


def handle(event: Event) -> Awaitable[None]:
    """Starts in a thread, and continues on the event loop."""
    print(f"{event.data}: attempt {event.attempt}{', interrupted' if event.interrupted else ''}", flush=True)
    if event.data == "background" and not event.interrupted:
        time.sleep(3600)
    return wait(event)


async def wait(event: Event) -> None:
    if event.interrupted:
        return
    if event.data == "cancellable":
        await asyncio.Future()
    while event.data == "hanging":
        with suppress(asyncio.CancelledError):
            await asyncio.Future()
    if event.data == "blocking":
        time.sleep(3600)


async def main() -> None:
    async with await connect("stock.toml", grace=0.5) as broker:
        await broker.subscribe("shop.placed", handle)
        print("ready", flush=True)
        await broker.run()


asyncio.run(main())
