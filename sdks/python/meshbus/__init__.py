"""The mesh SDK: durable events and request/reply tools, on NATS or RabbitMQ."""

from ._blocking import BlockingClient
from ._broker import Broker, Options, connect
from ._errors import (
    DeniedError,
    MeshError,
    NoRespondersError,
    Reject,
    Retry,
    RuntimeExitedError,
    TimedOutError,
    TooLargeError,
    ToolFailedError,
    ToolFailure,
)
from ._service import Service
from ._statements import OutboxOptions, Statement
from ._types import Context, Event, Health, Published, RawJson, Subscription, ToolCall

__all__ = [
    "BlockingClient",
    "Broker",
    "Context",
    "DeniedError",
    "Event",
    "Health",
    "MeshError",
    "NoRespondersError",
    "Options",
    "OutboxOptions",
    "Published",
    "RawJson",
    "Reject",
    "Retry",
    "RuntimeExitedError",
    "Service",
    "Statement",
    "Subscription",
    "TimedOutError",
    "TooLargeError",
    "ToolCall",
    "ToolFailedError",
    "ToolFailure",
    "connect",
]
