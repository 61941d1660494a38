"""The values that a module receives from the broker, and passes to it."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, TypedDict


class Context(TypedDict, total=False):
    """The cause and the W3C trace context that a handler's publishes and requests inherit.

    None removes an inherited value, but not a tracer's `traceparent`. An invalid one is refused, so percent-encode the
    values in `baggage`.
    """

    causationId: str | None
    traceparent: str | None
    tracestate: str | None
    baggage: str | None


@dataclass(frozen=True)
class RawJson:
    """JSON text that is sent unchanged, in place of data, an input or an output."""

    text: str


@dataclass(frozen=True)
class Event:
    """An event that is passed to a handler."""

    json: str
    """The data as it was sent."""
    id: str
    module: str
    """The emitting module. A broker with permissions guarantees it if `sender_verified`."""
    sender_verified: bool
    """False only for a legacy module on RabbitMQ."""
    name: str
    """The name without the module, such as `order.placed`."""
    source: str
    """The emitter's own, unverified claim, as is `node`."""
    node: str
    time: str
    """When the event was published, in RFC 3339."""
    causation_id: str | None
    schema: str | None
    attempt: int
    """One more than the number of times that this handler has failed for this event."""
    replayed: bool
    """Whether the event is a replayed dead letter."""
    interrupted: bool
    """Whether an earlier run was cut short by a crash or a shutdown. It may have had effects."""
    headers: dict[str, str]
    """The emitter's own headers, such as `x-tenant`. Their names are in lowercase."""
    context: Context
    inbox_ticket: str | None = field(default=None, repr=False)
    """What `inbox_statement` passes to the database."""

    @cached_property
    def data(self) -> Any:
        """The parsed data."""
        return json.loads(self.json)


@dataclass(frozen=True)
class ToolCall:
    """A call that is passed to a tool's handler."""

    json: str
    """The input as it was sent."""
    caller: str | None
    """The caller, such as `module shop on n1`, if the broker authenticates it."""
    timeout: float | None
    """The remainder of the caller's timeout, in seconds."""
    headers: dict[str, str]
    """The caller's own headers, such as `x-tenant`. Their names are in lowercase."""
    context: Context

    @cached_property
    def input(self) -> Any:
        """The parsed input."""
        return json.loads(self.json)


# Each is an async function, or a plain function that runs in a thread.
EventHandler = Callable[[Event], object]
ToolHandler = Callable[[ToolCall], object]


@dataclass(frozen=True)
class Subscription:
    """The arguments of `Broker.subscribe`, for `Broker.subscribe_all`."""

    pattern: str
    handler: EventHandler
    ordered_by: str | None = None


@dataclass(frozen=True)
class BatchSubscription:
    """A handler that takes up to `size` events, of which the first has waited for up to `wait` seconds."""

    pattern: str
    handler: Callable[[list[Event]], object]
    ordered_by: str | None
    size: int
    wait: float


@dataclass(frozen=True)
class Published:
    """The broker's confirmation of an event."""

    id: str
    sequence: int | None
    """The position in the stream, on NATS."""


@dataclass(frozen=True)
class Health:
    """The state of a broker. `docs/reference/runtime.md` in the repository describes each field."""

    healthy: bool
    connected: bool
    subscriptions: dict[str, str | None]
    """Why each pattern receives nothing, or None if it is active. `tools` is the same for tools."""
    tools: dict[str, str | None]
    draining: bool
    blocked: bool
    outage: bool
    handlers_cannot_publish: bool
    refusing_all_events: bool
    events_awaiting_store: int
    events_awaiting_dead_letter: int
    events_awaiting_retry: int
    standby: bool
    stalled: bool
    timed_out_handlers: int
    overdue_calls: int
