"""What is sent returns unchanged from each language, or is refused. This needs the three `echo` modules."""

import asyncio
import math
import os
import unittest
import uuid
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from meshbus import Event, MeshError, Service
from pydantic import BaseModel

EXAMPLES = int(os.environ["EXAMPLES"])

LANGUAGES = ["python", "rust", "typescript"]


class Case(NamedTuple):
    given: Any
    arrives: Any = None
    is_valid: bool = True


@dataclass
class Box:
    content: object


class Price(BaseModel):
    amount: int | float


class Colour(Enum):
    RED = "red"


def unchanged(values: st.SearchStrategy[Any]) -> st.SearchStrategy[Case]:
    return values.map(lambda value: Case(value, value))


def sometimes(invalid: list[Any], valid: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
    refused = st.sampled_from(invalid).map(lambda value: Case(value, is_valid=False))
    return st.sampled_from([valid] * 7 + [refused]).flatmap(lambda cases: cases)


def combine(cases: dict[Any, Case]) -> Case:
    given = {key: case.given for key, case in cases.items()}
    arrives = {str(key): case.arrives for key, case in cases.items()}
    return Case(given, arrives, len(arrives) == len(cases) and all(case.is_valid for case in cases.values()))


def containers(items: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
    dicts = st.dictionaries(st.text() | st.sampled_from([1, "1", "__proto__"]), items, max_size=4).map(combine)
    tuples = dicts.map(lambda it: Case(tuple(it.given.values()), list(it.arrives.values()), it.is_valid))
    boxes = items.map(lambda it: Case(Box(it.given), {"content": it.arrives}, it.is_valid))
    return dicts | tuples.filter(lambda it: len(it.given) == len(it.arrives)) | boxes


# Rust's `serde_json::Value` holds no integer of more than 64 bits.
NUMBERS = st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False, allow_infinity=False)
SCALARS = st.one_of(
    unchanged(st.none() | st.booleans() | st.text() | NUMBERS),
    (st.uuids() | st.decimals()).map(lambda it: Case(it, str(it))),
    (st.dates() | st.datetimes() | st.times()).map(lambda it: Case(it, it.isoformat())),
    NUMBERS.map(lambda it: Case(Price(amount=it), {"amount": it})),
    st.just(Case(Colour.RED, "red")),
)
NOT_JSON = [math.nan, math.inf, Price(amount=math.nan), "\ud800", b"a", {1}, ValueError("a"), print, {1: 2, "1": 3}]
VALUES = st.recursive(sometimes(NOT_JSON, SCALARS), containers, max_leaves=8)
NOT_HEADERS = [{"x-event-id": "a"}, {"x a": ""}, {"x-a": 1}, {"x-a": "", "X-A": ""}, "x-a"]
HEADERS = sometimes(
    NOT_HEADERS,
    st.dictionaries(st.from_regex("x-a[a-z0-9-]{0,8}", fullmatch=True), st.text(), max_size=3).map(
        lambda headers: Case({name.upper(): value for name, value in headers.items()}, headers)
    ),
)
MEMBER = "[a-z]{1,8}=([a-z+=]|%20){0,8}(;ttl=1)?"
NOT_BAGGAGE = ["tenant=acme,user=Ann Lee", "user=Zoë", "acme", {"tenant": "acme"}]
BAGGAGE = sometimes(
    NOT_BAGGAGE,
    unchanged(st.none() | st.from_regex(f"{MEMBER}(,{MEMBER}){{0,2}}", fullmatch=True)),
)

sender = Service("sender", emits=["sent"], calls=[f"{language}.echo" for language in LANGUAGES])
returned = asyncio.Queue[Event]()


async def receive(event: Event) -> None:
    returned.put_nowait(event)


for language in LANGUAGES:
    sender.on(f"{language}.seen")(receive)


class RoundTripTest(unittest.TestCase):
    def setUp(self) -> None:
        self.runner = self.enterContext(asyncio.Runner())
        self.runner.run(sender.__aenter__())
        self.addCleanup(lambda: self.runner.run(sender.__aexit__()))

    @settings(max_examples=EXAMPLES, derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    @given(VALUES, HEADERS, BAGGAGE, st.text(min_size=1))
    @example(Case([1234567890123456789, 2.0**60], [1234567890123456789, 2**60]), Case({}, {}), Case(None), "1")
    def test_round_trip(self, value: Case, headers: Case, baggage: Case, schema: str) -> None:
        self.runner.run(asyncio.wait_for(self.check(value, headers, baggage, schema), 60))

    def test_each_invalid_example_is_refused(self) -> None:
        for position, examples in enumerate[list[Any]]([NOT_JSON, NOT_HEADERS, NOT_BAGGAGE]):
            for invalid in examples:
                value, headers, baggage = (
                    Case(invalid, None, False) if it == position else Case(None) for it in range(3)
                )
                self.runner.run(self.check(value, headers, baggage, "1"))

    async def check(self, value: Case, headers: Case, baggage: Case, schema: str) -> None:
        options: Any = {"headers": headers.given, "context": {"baggage": baggage.given}}
        id = str(uuid.uuid4())
        published, *replies = await asyncio.gather(
            sender.publish("sent", value.given, id=id, schema=schema, **options),
            *(sender.request(f"{language}.echo", value.given, **options) for language in LANGUAGES),
            return_exceptions=True,
        )
        if not (value.is_valid and headers.is_valid and baggage.is_valid):
            kinds = [it.kind if isinstance(it, MeshError) else it for it in (published, *replies)]
            self.assertEqual(kinds, ["invalid"] * 4, (value, headers, baggage))
            return
        expected = [value.arrives, headers.arrives, baggage.arrives]
        self.assertEqual(replies, [expected] * 3)
        for event in [await returned.get() for _ in LANGUAGES]:
            self.assertEqual([event.data, event.headers, event.context["baggage"]], expected, event.module)
            self.assertEqual((event.causation_id, event.schema), (id, schema))


if __name__ == "__main__":
    unittest.main()
