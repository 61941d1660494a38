"""Tests a `Service` on an in-memory broker, with the retries and dead letters of production."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Self

from ._broker import build, millis, publish_params, request_params
from ._service import Service, with_payload
from ._statements import long_millis
from ._types import Context, Published, ToolCall

__all__ = ["DeadLetter", "History", "TestMesh"]


@dataclass(frozen=True)
class DeadLetter:
    """An event that the service has given up on."""

    name: str
    """The event's full name, such as `shop.order.placed`."""
    data: Any
    reason: str
    """`undecodable`, `rejected`, `max-attempts` or `conflict`."""
    error: str


@dataclass(frozen=True)
class History:
    """What has happened since the test mesh started."""

    published: dict[str, list[Any]]
    """The data of each event in `emits`, by its full name, in order. A repeat that consumers skip counts once."""
    dead_letters: list[DeadLetter]


class TestMesh:
    """Runs a service on a broker of its own, while the test acts as every other module.

    async with TestMesh(stock) as mesh:
        await mesh.publish("shop.order.placed", {"id": 7})
        history = await mesh.settle()
    assert history.published["stock.reserved"] == [{"order": 7}]
    """

    # pytest would collect a class with this name.
    __test__ = False

    def __init__(self, service: Service) -> None:
        self._service = service
        # The index of each fake's handler in the broker.
        self._fakes: dict[str, int] = {}

    async def __aenter__(self) -> Self:
        self._fakes.clear()
        await self._service._start(in_memory=True)
        self._service._is_in_test_mesh = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._service._is_in_test_mesh = False
        await self._service._stop(0)

    async def publish(
        self,
        event: str,
        data: object,
        *,
        id: str | None = None,
        schema: str | None = None,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Published:
        """Publishes an event that the service handles, such as `shop.order.placed`, as the module in its name."""
        params = publish_params(event, data, id, schema, headers)
        return build(Published, await self._send("test.publish", **params, context=context))

    async def request(
        self,
        tool: str,
        input: object,
        *,
        timeout: float = 30,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Any:
        """Calls one of the service's tools. It fails like `Broker.request`."""
        reply = await self._send("test.request", **request_params(tool, input, timeout, headers), context=context)
        return json.loads(reply["body"])

    async def fake(self, tool: str, handler: Callable[..., object]) -> None:
        """Serves one of the service's `calls`, such as `shop.price`, like `Service.serve`. It replaces any other."""
        broker = self._service.broker
        if tool in self._fakes:
            broker._handlers[self._fakes[tool]] = (with_payload(handler, ToolCall), tool)
            return
        index = broker._register(with_payload(handler, ToolCall), tool)
        await self._send("test.handle", tool=tool, handler=index)
        self._fakes[tool] = index

    async def settle(self, timeout: float = 30) -> History:
        """Waits until every event has been handled or dead-lettered, and skips the delays between retries.

        It also waits for the outbox, but not for delayed events that are not due.

        Raises:
            TimedOutError: Handlers are still busy after `timeout` seconds.
        """
        return await self.advance(0, timeout)

    async def advance(self, duration: float | timedelta, timeout: float = 30) -> History:
        """Settles, lets `duration` seconds pass, and settles again. Each delayed event is handled at its own time."""
        history = await self._send("test.settle", advanceMs=long_millis(duration), timeoutMs=millis(timeout))
        return History(
            {name: [json.loads(body) for body in bodies] for name, bodies in history["published"].items()},
            [
                DeadLetter(it["name"], json.loads(it["body"]), it["reason"], it["error"])
                for it in history["deadLetters"]
            ],
        )

    async def _send(self, method: str, **params: object) -> Any:
        return await self._service.broker._runtime.request(method, params)
