"""Returns what `test_round_trip.py` and its TypeScript twin send, after parsing it and serialising it again."""

import asyncio
from typing import Any

from meshbus import Event, Service, ToolCall

echo = Service("python", emits=["seen"])


@echo.on("sender.sent")
async def forward(data: Any, event: Event) -> None:
    await echo.publish("seen", data, schema=event.schema, headers=event.headers)


@echo.serve("echo")
def reply(input: Any, call: ToolCall) -> object:
    return [input, call.headers, call.context["baggage"]]


async def main() -> None:
    async with echo:
        print("ready", flush=True)
        await echo.broker.run()


asyncio.run(main())
