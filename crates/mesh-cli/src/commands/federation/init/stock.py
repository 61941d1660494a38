"""The component stock of the realm shop.example, on a plain NATS client: pip install nats-py."""

import asyncio
import json
import re
import ssl
from pathlib import Path

import nats
from nats.aio.msg import Msg

CREDENTIAL = json.loads(Path("credentials/stock-local.n1.json").read_text())
# The generated certificate is for the name localhost. With your own, pass its authority and name.
TLS = ssl.create_default_context(cafile=".mesh/bus/tls/cert.pem")
REALM = "mx/1/shop.example"


async def main() -> None:
    """Serves the command count, and emits the event gone after each call."""
    bus = await nats.connect(CREDENTIAL["url"], tls=TLS, tls_hostname="localhost")

    async def count(message: Msg) -> None:
        reply_to = json.loads(message.data)["replyTo"]
        # Otherwise a caller could make this component publish on any of its subjects.
        if re.fullmatch(re.escape(REALM) + r"/_reply\.[0-9a-f]{32}", reply_to):
            await bus.publish(reply_to, json.dumps({"ok": True, "body": "7 apples"}).encode())
            await bus.publish(f"{REALM}/stock.emits.gone", json.dumps({"apples": 2}).encode())

    await bus.subscribe(f"{REALM}/stock.accepts.count", queue="serve", cb=count)
    await bus.flush()
    print("stock is ready", flush=True)
    await asyncio.Event().wait()


asyncio.run(main())
