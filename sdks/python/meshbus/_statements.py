"""SQL that an application runs in its own transactions, with its own driver."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, Required, TypedDict
from uuid import UUID

from ._errors import MeshError
from ._runtime import Message
from ._types import Context, Event

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_MILLIS = 2**53


class Statement(NamedTuple):
    """SQL and its parameters, as in `connection.execute(*statement)`. It has no effect until it is executed."""

    sql: str
    """With `%s` for each parameter, as psycopg and Django expect."""
    parameters: tuple[str | None, ...]

    @property
    def numbered(self) -> str:
        """The SQL with `$1`, `$2` and so on, as asyncpg expects."""
        numbers = itertools.count(1)
        return re.sub("%s", lambda _: f"${next(numbers)}", self.sql)


class OutboxOptions(TypedDict, total=False):
    """The keyword arguments of `outbox_statement`. Those without a description are as for `Broker.publish`."""

    key: Required[str | int | UUID]
    """Events with the same key, such as the ID of an order, are published in the order of their commits."""
    delay: float | timedelta | None
    """The seconds for which the event is held back, from when the statement is executed."""
    at: datetime | None
    """The time until which it is held back, by the database's clock. It must have a time zone."""
    id: str | None
    schema: str | None
    headers: Mapping[str, str] | None
    context: Context | None


def require_postgres(options: Mapping[str, object]) -> None:
    if options.get("postgres") is None:
        reason = "the outbox, the inbox and delayed events are kept in PostgreSQL"
        raise MeshError("invalid", f"{reason}; give the service the option `postgres`")


def outbox_params(options: OutboxOptions) -> Message:
    """Returns the parameters that `outbox.publish` has in addition to those of `publish`."""
    if unknown := options.keys() - OutboxOptions.__annotations__.keys():
        expected = ", ".join(OutboxOptions.__annotations__)
        raise MeshError("invalid", f"unknown option `{min(unknown)}`; expected one of: {expected}")
    key, at, delay = options.get("key"), options.get("at"), options.get("delay")
    if not isinstance(key, str | int | UUID):
        raise MeshError("invalid", "the outbox needs a `key`, which is a string, an integer or a UUID")
    if at is not None and (not isinstance(at, datetime) or at.utcoffset() is None):
        raise MeshError("invalid", "`at` must be a datetime with a time zone")
    return {
        "key": str(key),
        "atMs": None if at is None else long_millis(at - _EPOCH),
        "delayMs": None if delay is None else long_millis(delay),
    }


def long_millis(duration: float | timedelta) -> int:
    """Rounds up, so that no event is early."""
    if isinstance(duration, timedelta):
        return max(-(-duration // timedelta(milliseconds=1)), 0)
    if not isinstance(duration, int | float) or not abs(duration) * 1000 < _MAX_MILLIS:
        raise MeshError("invalid", f"expected a timedelta or a finite number of seconds, but got {duration!r}")
    return max(math.ceil(duration * 1000), 0)


def to_statement(result: Message) -> Statement:
    return Statement(re.sub(r"\$\d+", "%s", result["sql"]), tuple(result["parameters"]))


def inbox_statement(events: Event | Sequence[Event]) -> Statement:
    given = events if isinstance(events, Sequence) else [events]
    tickets = [it.inbox_ticket for it in given if isinstance(it, Event) and it.inbox_ticket]
    if len(tickets) < len(given):
        raise MeshError("invalid", "the inbox needs the handler's `Event`, which is its second parameter")
    return Statement(
        "SELECT _mesh.inbox(ticket) AS first FROM string_to_table(%s, ',') AS ticket", (",".join(tickets),)
    )
