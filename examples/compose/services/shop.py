"""Places an order every second."""

import asyncio
import time

from meshbus import MeshError, Service

shop = Service("shop", emits=["order.placed"], endpoints="0.0.0.0:9464")


async def place_orders() -> None:
    while True:
        order = int(time.time())
        try:
            await shop.publish("order.placed", {"id": order})
            print(f"placed order {order}")
        except MeshError as error:
            print(f"cannot confirm order {order}: {error}")
        await asyncio.sleep(1)


async def main() -> None:
    async with shop:
        orders = asyncio.create_task(place_orders())
        await shop.broker.run()  # until SIGTERM or Ctrl-C
        orders.cancel()


asyncio.run(main())
