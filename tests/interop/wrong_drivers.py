"""Runs the example driver with defects: wrong_drivers.py CLASS. PYTHONPATH has the example."""

import asyncio
import os
import sys

from driver import Driver, write
from mesh import REQUIRED_HEADERS, Broker


class RefusesUnknownHeader(Broker):
    def decode(self, message, headers):
        if any(name.startswith("x-") and name not in REQUIRED_HEADERS for name in headers):
            raise ValueError("unknown header")
        return super().decode(message, headers)


class DeadLettersDuplicates(Broker):
    async def deliver(self, message):
        if any(key[2] == message.headers["x-event-id"] for key in self.store):
            return await self.dead_letter(message, "duplicate")
        await super().deliver(message)


class AcknowledgesFirst(Broker):
    async def deliver(self, message):
        await self.nats.publish(message.reply, b"+ACK")
        await super().deliver(message)


class CarelessBroker(Broker):
    """Ignores the pin, trusts the environment, omits a header and handles duplicates."""

    def check_pin(self, pins):
        pass

    def identity(self, credential):
        return [os.getenv(f"MESH_{key.upper()}", credential[key]) for key in ("node", "module")]

    def headers(self, event_id):
        return {name: text for name, text in super().headers(event_id).items() if name != "x-node"}

    async def run(self, pattern, handler, event, replay_id):
        self.store = {key: entry for key, entry in self.store.items() if not entry.handled}
        return await super().run(pattern, handler, event, replay_id)


class Careless(Driver):
    """Also echoes every request unchecked, and calls tools with the library's own inbox."""

    capabilities = ["connection", "events", "tools"]

    async def serve(self, command):
        async def respond(request):
            write("request", tool=command["tool"], body=request.data.decode())
            headers = {"content-type": "application/json"}
            await self.broker.nats.publish(request.reply, request.data, headers=headers)

        await self.broker.nats.subscribe(f"mesh.tools.sample.{command['tool']}", "serve", respond)
        for _ in range(2):  # nats-py sends the first PING ahead of the buffered SUB.
            await self.broker.nats.flush()

    async def call(self, command):
        await self.broker.nats.request("mesh.tools.{module}.{tool}".format(**command), b"{}")


variant = globals()[sys.argv[1]]
driver = Careless(CarelessBroker) if variant is Careless else Driver(variant)
asyncio.run(driver.run())
