"""The mesh SDK for asyncio: durable events and request/reply tools, on NATS or RabbitMQ."""

from ._broker import Broker, connect
from ._errors import (
    DeniedError,
    MeshError,
    NoRespondersError,
    Reject,
    Retry,
    RuntimeExitedError,
    TimedOutError,
    ToolFailedError,
    ToolFailure,
    TooLargeError,
)
from ._types import Context, Event, Health, Published, RawJson, Subscription, ToolCall

__all__ = [
    "Broker",
    "Context",
    "DeniedError",
    "Event",
    "Health",
    "MeshError",
    "NoRespondersError",
    "Published",
    "RawJson",
    "Reject",
    "Retry",
    "RuntimeExitedError",
    "Subscription",
    "TimedOutError",
    "TooLargeError",
    "ToolCall",
    "ToolFailedError",
    "ToolFailure",
    "connect",
]
