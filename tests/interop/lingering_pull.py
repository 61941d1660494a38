"""Runs driver.py, which then leaves a pull on the server that would take the next case's event.

A busy server keeps a pull that was sent just before the unsubscribe. This driver gets the same
result every time, with a reply address at which the runner listens.
"""

import json

import driver
import mesh


class LingeringBroker(mesh.Broker):
    async def close(self):
        await self.nats.publish(
            f"$JS.API.CONSUMER.MSG.NEXT.EVENTS.{self.consumer}",
            json.dumps({"batch": 1, "expires": 3 * 10**9}).encode(),
            f"_INBOX.peer.{self.node}.sample.pull",
        )
        await super().close()


mesh.Broker = LingeringBroker
driver.main(["connection", "events"])
