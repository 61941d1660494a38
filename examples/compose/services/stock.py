"""Reserves stock for each order."""

from dataclasses import dataclass

from meshbus import Service

stock = Service("stock", endpoints="0.0.0.0:9464")


@dataclass
class Order:
    id: int


@stock.on("shop.order.placed")
async def reserve(order: Order) -> None:
    print(f"reserved order {order.id}")


stock.run()
