"""`Service`, its checked payloads and `TestMesh`. These tests need only `mesh`."""

import asyncio
import functools
import json
import re
import tomllib
import unittest
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from unittest.mock import patch
from uuid import UUID

from meshbus import Event, MeshError, NoRespondersError, Reject, Service, TimedOutError, ToolCall, ToolFailedError
from meshbus._payloads import Undecodable, decoder, encode
from meshbus.testing import TestMesh
from pydantic import AliasPath, BaseModel, Field, SecretBytes, SecretStr


class Colour(Enum):
    RED = "red"


class Line(BaseModel):
    unit_price: Decimal = Field(alias="unitPrice", gt=0)


@dataclass
class Order:
    id: int
    lines: list[Line] = field(default_factory=list)
    key: UUID | None = None
    time: datetime | None = None
    days: tuple[date, ...] = ()
    totals: dict[str, Decimal | float] = field(default_factory=dict)
    colour: Colour = Colour.RED
    size: Literal[1, 2] = 1
    replaces: "Order | None" = None

    def __post_init__(self) -> None:
        if self.id < 0:
            raise ValueError("the ID is negative")


class PayloadTest(unittest.TestCase):
    def test_encoded_value_is_decoded_again(self) -> None:
        time = datetime(2027, 1, 2, 3, 4, tzinfo=UTC)
        lines = [Line(unitPrice=Decimal("0.10"))]
        order = Order(7, lines, UUID(int=1), time, (time.date(),), {"net": Decimal("1.50")}, replaces=Order(6))
        self.assertEqual(decoder(Order, "data")(encode(order)), order)
        self.assertEqual(encode([lines[0], time]), '[{"unitPrice":"0.10"},"2027-01-02T03:04:00+00:00"]')
        self.assertEqual(decoder(Order, "data")('{"id": 7, "added": 1}'), Order(7))

    def test_decoding_keeps_digits_and_the_fields_of_a_union(self) -> None:
        @dataclass
        class Paid:
            id: int

        @dataclass
        class Refunded(Paid):
            amount: Decimal

        @dataclass
        class Receipt:
            of: dict[str, Paid]

        @dataclass
        class CreditNote:
            of: dict[str, Refunded]

        class Empty(BaseModel):
            pass

        self.assertIsInstance(
            decoder(Receipt | CreditNote, "data")('{"of": {"a": {"id": 1, "amount": 1}}}'), CreditNote
        )

        refunded = decoder(Paid | Refunded, "data")('{"id": 2.0, "amount": 12345678901234567.80}')
        self.assertEqual((refunded.id, str(refunded.amount)), (2, "12345678901234567.80"))
        self.assertEqual(decoder(float | int, "data")(str(2**60 + 1)), 2**60 + 1)
        self.assertIsInstance(decoder(Empty | Line, "data")('{"unitPrice": 1}'), Line)

    def test_pydantic_neither_masks_nor_rounds_a_value(self) -> None:
        class Account(BaseModel):
            token: SecretStr | SecretBytes | None = None
            uses: dict[SecretStr, int] = {}
            extra: Any = None
            balance: Decimal = Decimal(0)

        for account, message in [
            (Account(token=SecretStr("s3cr3t")), "asterisks"),
            (Account(token=SecretBytes(b"s3cr3t")), "asterisks"),
            (Account(uses={SecretStr("s3cr3t"): 1}), "asterisks"),
            (Account(extra={"ratio": [float("nan")]}), "no nan"),
        ]:
            for value in account, [account]:
                with self.assertRaisesRegex(MeshError, message):
                    encode(value)
        self.assertEqual(json.loads(encode(Account(extra="**********")))["extra"], "**********")

        class Samples(BaseModel):
            values: Iterable[Any]

        for value in float("nan"), {"token": SecretStr("s3cr3t")}:
            with self.assertRaisesRegex(MeshError, "declare it as a `list`"):
                encode(Samples(values=[value]))
        self.assertEqual(encode(Samples(values=["annulled"])), '{"values":["annulled"]}')

        amount = "1234567890.123456789012"
        text = f'{{"balance": {amount}, "extra": 0.5}}'
        self.assertEqual(decoder(Account, "data")(text), Account(balance=Decimal(amount), extra=0.5))
        order = decoder(Order, "data")(f'{{"id": 1, "lines": [{{"unitPrice": {amount}}}]}}')
        self.assertEqual(str(order.lines[0].unit_price), amount)

    def test_error_names_the_field(self) -> None:
        for text, message in [
            ("[]", "data: expected an object"),
            ("{}", "data.id: missing"),
            ('{"id": true}', "data.id: expected an integer"),
            ('{"id": 1.5}', "data.id: expected an integer"),
            ('{"id": -1}', "data: the ID is negative"),
            ('{"id": 1, "key": "secret"}', "data.key: expected a UUID"),
            ('{"id": 1, "days": "secret"}', "data.days: expected an array"),
            (
                '{"id": 1, "totals": {"net": "NaN"}}',
                "data.totals.net: expected a decimal number, or data.totals.net: expected a number",
            ),
            ('{"id": 1, "size": true}', "data.size: expected one of [1, 2]"),
            ('{"id": 1, "replaces": {"id": 1, "colour": "secret"}}', "data.replaces.colour: expected one of ['red']"),
            ('{"id": 1, "lines": [{"unitPrice": 0}]}', "data.lines[0].unitPrice: Input should be greater than 0"),
            ("9" * 5000, "data: exceeds the limits of Python's JSON parser"),
        ]:
            with self.assertRaisesRegex(Undecodable, f"^{re.escape(message)}$"):
                decoder(Order, "data")(text)


class ServiceTest(unittest.IsolatedAsyncioTestCase):
    def test_handler_that_cannot_work_is_refused_at_registration(self) -> None:
        def generator(_: Order) -> Iterator[None]:
            yield

        async def async_generator(_: Order) -> AsyncIterator[None]:
            yield

        def constrained(_: Annotated[int, "positive"]) -> None: ...

        def two_payloads(_: Order, __: Order) -> None: ...

        handlers: list[tuple[Any, str]] = [
            (generator, "yield"),
            (async_generator, "yield"),
            (constrained, "cannot check"),
            (two_payloads, "must take the payload"),
        ]
        for handler, message in handlers:
            with self.assertRaisesRegex(MeshError, message):
                Service("stock").on("shop.placed")(handler)

    def test_manifest_follows_the_code(self) -> None:
        stock = Service("stock", version="2", delivery={"max_attempts": 3})
        stock.on("shop.placed", ordered_by="/id")(lambda: None)

        @stock.serve("count")
        def count() -> None:
            """Counts."""

        for line in ['sdk = "mesh-python"', 'consumes = ["shop.placed"]', "ordered = true", 'description = "Counts."']:
            self.assertIn(line, stock.manifest())
        self.assertIn('version = "2"', stock.manifest())
        with self.assertRaisesRegex(MeshError, "expected a sequence"):
            Service("stock", emits="reserved").manifest()

    def test_manifest_has_the_schemas_that_can_be_described(self) -> None:
        class Tree(BaseModel):
            lines: list[Line]
            parent: "Tree | None"

        stock = Service("stock", emits={"reserved": Line, "gone": None, "counted": set[int]})

        @stock.serve("count")
        def count(order: Order) -> int:
            return 1

        @stock.serve("prune")
        def prune(tree: Tree) -> None: ...

        with self.assertLogs("meshbus") as log:
            manifest = tomllib.loads(stock.manifest())
        self.assertRegex(log.output[0], "omitting the schema for the data of counted")
        self.assertEqual(list(json.loads(manifest["schemas"]["reserved"])["properties"]), ["unitPrice"])
        order, tree = (json.loads(tool["input"]) for tool in manifest["tools"])
        self.assertEqual(order["required"], ["id"])
        self.assertEqual(order["properties"]["colour"], {"enum": ["red"]})
        self.assertEqual(order["properties"]["replaces"], {"anyOf": [{"$ref": "#"}, {"type": "null"}]})
        self.assertEqual(order["properties"]["lines"]["items"], {"$ref": "#/properties/lines/$defs/Line"})
        self.assertEqual(list(tree["properties"]), ["lines", "parent"])
        self.assertEqual(json.loads(manifest["tools"][0]["output"]), {"type": "integer"})

    async def test_wrong_payload_is_undecodable_or_a_refused_call(self) -> None:
        stock = Service("stock", emits=["reserved"])

        @stock.on("shop.placed")
        def reserve(order: Order, *, event: Event) -> None:
            stock.blocking.publish("stock.reserved", [order.id, event.id])

        @stock.serve("price")
        async def price(line: Line, is_trial: bool = False, call: ToolCall | None = None) -> Line:
            assert call and not is_trial
            return line

        async with TestMesh(stock) as mesh:
            await mesh.publish("shop.placed", Order(7), id="first")
            await mesh.publish("shop.placed", {"id": "7"})
            history = await mesh.settle()
            self.assertEqual(await mesh.request("price", {"unitPrice": 2}), {"unitPrice": "2"})
            with self.assertRaises(ToolFailedError) as raised:
                await mesh.request("price", {})
        self.assertEqual(history.published, {"stock.reserved": [[7, "first"]]})
        [letter] = history.dead_letters
        self.assertEqual((letter.reason, letter.data), ("undecodable", {"id": "7"}))
        self.assertIn("data.id: expected an integer", letter.error)
        failure = raised.exception.failure
        self.assertEqual((failure.code, failure.message), ("MESH.BAD_REQUEST", "input.unitPrice: Field required"))

    async def test_other_event_with_a_used_id_is_a_conflict(self) -> None:
        shop = Service("shop", emits=["paid"])
        shop.on("shop.paid")(lambda: None)
        async with TestMesh(shop) as mesh:
            for cents in 500, 500, 250:
                await shop.publish("paid", cents, id="order-7")
                history = await mesh.settle()
        self.assertEqual(history.published, {"shop.paid": [500, 250]})
        self.assertEqual([(it.reason, it.data) for it in history.dead_letters], [("conflict", 250)])

    async def test_ordering_key_must_fit_the_type(self) -> None:
        def handle(_: Order) -> None: ...

        class Wrapped(BaseModel):
            id: int = Field(validation_alias=AliasPath("order", "id"))

        def unwrap(_: Wrapped) -> None: ...

        stock = Service("stock")
        stock.on("shop.sent", ordered_by="/order/id")(unwrap)
        stock.on("shop.placed", ordered_by="/replaces/id")(handle)
        stock.on("shop.paid", ordered_by="/order_id")(handle)
        with self.assertRaisesRegex(MeshError, "by /order_id: the type of its payload has no such field"):
            async with TestMesh(stock):
                pass

    async def test_task_that_outlives_its_handler_inherits_nothing(self) -> None:
        stock = Service("stock", emits=["reserved"])
        has_ended, tasks, seen = asyncio.Event(), [], []

        async def work() -> None:
            await has_ended.wait()
            await stock.publish("reserved", "late")

        @stock.on("shop.placed")
        async def start_worker() -> None:
            tasks.append(asyncio.create_task(work()))
            await stock.publish("reserved", "early")

        @stock.on("stock.reserved")
        async def record(event: Event) -> None:
            seen.append((event.data, event.context.get("baggage")))

        async with TestMesh(stock) as mesh:
            await mesh.publish("shop.placed", 1, context={"baggage": "tenant=a"})
            await mesh.settle()
            has_ended.set()
            with self.assertLogs("meshbus", "ERROR") as log:
                await tasks[0]
            await mesh.settle()
        self.assertEqual(seen, [("early", "tenant=a"), ("late", None)])
        self.assertIn("pass `context=", log.output[0])

    async def test_work_that_a_decorator_returns_is_run_or_fails(self) -> None:
        stock = Service("stock", emits=["reserved"], delivery={"max_attempts": 1})

        def decorate(handler: Any) -> Any:
            @functools.wraps(handler)
            async def wrapper(number: int) -> object:
                return handler(number)

            return wrapper

        async def reserve(number: int) -> None:
            await stock.publish("reserved", number)

        def generator(number: int) -> Iterator[int]:
            yield number

        stock.on("shop.placed")(decorate(reserve))
        stock.on("shop.paid")(decorate(generator))
        async with TestMesh(stock) as mesh:
            await mesh.publish("shop.placed", 1)
            await mesh.publish("shop.paid", 2)
            history = await mesh.settle()
        self.assertEqual(history.published["stock.reserved"], [1])
        self.assertEqual([letter.data for letter in history.dead_letters], [2])

    async def test_call_of_a_missing_or_slow_fake_fails_as_in_production(self) -> None:
        stock = Service("stock", calls=["shop.price"])
        async with TestMesh(stock) as mesh:
            with self.assertRaises(NoRespondersError):
                await stock.request("shop.price", None)
            await mesh.fake("shop.price", lambda: 1)
            await mesh.fake("shop.price", lambda: asyncio.sleep(3600))
            with self.assertRaises(TimedOutError):
                await stock.request("shop.price", None, timeout=0.05)

    async def test_failure_is_logged_with_its_event(self) -> None:
        stock = Service("stock", delivery={"max_attempts": 1})
        stock.on("shop.*")(lambda: next(iter([])))
        async with TestMesh(stock) as mesh:
            with self.assertLogs("meshbus") as log:
                await mesh.publish("shop.placed", 1, id="first")
                await mesh.settle()
        self.assertIn("shop.placed with ID 'first', attempt 1", log.output[0])

    async def test_thread_gives_up_if_the_event_loop_is_waiting_for_it(self) -> None:
        shop = Service("shop", emits=["placed"])

        async def publish() -> None:
            await shop.publish("placed", 1)

        # The second `async with` is an application's lifespan.
        async with TestMesh(shop) as mesh, shop:
            with ThreadPoolExecutor() as threads, patch("meshbus._runtime.HANDOVER_TIMEOUT", 0.01):
                for call in threads.submit(asyncio.run, publish()), threads.submit(shop.blocking.publish, "placed", 2):
                    self.assertRegex(str(call.exception(60)), "event loop is blocked")
            await shop.publish("placed", 3)
            self.assertEqual((await mesh.settle()).published, {"shop.placed": [3]})

    async def test_misuse_fails_at_once(self) -> None:
        shop = Service("shop", emits=["placed"])
        with self.assertRaisesRegex(MeshError, "is not running"):
            await shop.publish("placed", 1)
        typo: Any = {"publish_timout": 1}
        with self.assertRaisesRegex(MeshError, "unknown option `publish_timout`"):
            Service("shop", **typo)
        async with TestMesh(shop):
            with self.assertRaisesRegex(MeshError, "unknown field `publish_timout`"):
                await shop.publish("placed", 1, context=typo)
            with self.assertRaisesRegex(MeshError, "would stop the service's event loop"):
                shop.blocking.publish("placed", 1)
            with self.assertRaisesRegex(MeshError, "is not async"):
                _ = await asyncio.to_thread(shop.publish, "placed", 1)
            with self.assertRaisesRegex(MeshError, "already running"):
                shop.serve("late")(lambda: None)


class BatchTest(unittest.IsolatedAsyncioTestCase):
    async def test_publish_names_its_event_and_is_not_repeated_after_a_failed_batch(self):
        stock = Service("stock", emits=["reserved"])
        sizes = []

        @stock.on_batch("shop.placed", size=3, wait=60, ordered_by="/id")
        async def reserve(orders: list[Order], events: list[Event]):
            sizes.append(len(orders))
            with self.assertRaisesRegex(MeshError, "must name the one"):
                await stock.publish("reserved", 0)
            for event in events:
                await stock.publish("reserved", 0, context=event.context)
            if any(order.id == 2 for order in orders):
                raise Reject("sold out")

        async with TestMesh(stock) as mesh:
            for id in 1, 2, 3:
                await mesh.publish("shop.placed", {"id": id})
            history = await mesh.settle()
        self.assertEqual((sizes, history.published["stock.reserved"]), ([3, 1, 1, 1], [0, 0, 0]))
        self.assertEqual([it.data for it in history.dead_letters], [{"id": 2}])

    async def test_wrong_types_and_limits_are_refused(self):
        def single(order: Order): ...

        stock = Service("stock")
        with self.assertRaisesRegex(MeshError, "must be a list"):
            stock.on_batch("shop.placed")(single)
        stock.on_batch("shop.placed", size=0)(lambda orders: None)
        with self.assertRaisesRegex(MeshError, "size from 1 to 10,000"):
            await TestMesh(stock).__aenter__()


if __name__ == "__main__":
    unittest.main()
