"""Records spans if the OpenTelemetry API is installed. Their names are those of the Rust SDK."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from ._errors import MeshError
from ._types import Context

try:
    from opentelemetry import context as active
    from opentelemetry import propagate, trace

    _tracer: trace.Tracer | None = trace.get_tracer("meshbus")
except ImportError:
    _tracer = None

# The span kind, the operation type and the start of the subject.
_OPERATIONS = {
    "publish": ("PRODUCER", "send", "mesh.events"),
    "request": ("CLIENT", "send", "mesh.tools"),
    "process": ("CONSUMER", "process", "mesh.events"),
    "handle": ("SERVER", "process", "mesh.tools"),
}


def span(
    operation: str,
    name: str,
    parent: Context | None,
    inherited: Context,
    id: str | None = None,
    *,
    keeps_baggage: bool = True,
) -> AbstractContextManager[dict[str, Any]]:
    """Runs an operation on the event or tool `name` in a span, and yields the parameters `context` and `span`.

    The span continues the trace in `parent`, or the active one if `parent` has none. Without `keeps_baggage`, only
    `parent` can give the message baggage.
    """
    if parent is None:
        parent = {}
    elif not isinstance(parent, dict):
        raise MeshError("invalid", "the context is not a dict")
    if not keeps_baggage:
        parent = {"baggage": None, **parent}
    # A `tracestate` belongs to its own `traceparent`.
    context = {**inherited, **({"tracestate": None} if "traceparent" in parent else {}), **parent}
    return _span(_tracer, operation, name, parent, context, id) if _tracer else nullcontext({"context": context})


@contextmanager
def _span(
    tracer: "trace.Tracer", operation: str, name: str, parent: Context, context: Mapping[str, object], id: str | None
) -> Iterator[dict[str, Any]]:
    kind, operation_type, prefix = _OPERATIONS[operation]
    subject = f"{prefix}.{name}"
    attributes = {
        "messaging.system": "mesh",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation_type,
        "messaging.destination.name": subject,
    } | ({"messaging.message.id": id} if id else {})
    # A handler's task has inherited whatever span was active when the module connected.
    base = active.Context() if operation_type == "process" else active.get_current()
    base = _extract(parent, base)
    current = tracer.start_span(f"{operation} {subject}", base, trace.SpanKind[kind], attributes)
    token = active.attach(trace.set_span_in_context(current, base))
    try:
        yield {"context": context, "span": _headers(parent, context) if operation_type == "send" else None}
    except BaseException as error:
        # The message could contain the payload.
        current.set_attribute("error.type", error.kind if isinstance(error, MeshError) else type(error).__name__)
        current.set_status(trace.StatusCode.ERROR)
        raise
    finally:
        active.detach(token)
        current.end()


def _headers(parent: Context, context: Mapping[str, object]) -> dict[str, str]:
    """Returns the headers of the active span, apart from those that the caller has given."""
    headers = _inject(None)
    # A propagator rewrites baggage, and drops what it cannot parse. It is used only for its own changes.
    if "baggage" in headers and headers["baggage"] == _inject(_extract(context, active.Context())).get("baggage"):
        del headers["baggage"]
    return {name: value for name, value in headers.items() if name == "traceparent" or name not in parent}


def _extract(context: Mapping[str, object], base: "active.Context") -> "active.Context":
    return propagate.extract({name: value for name, value in context.items() if isinstance(value, str)}, base)


def _inject(context: "active.Context | None") -> dict[str, str]:
    headers: dict[str, str] = {}
    propagate.inject(headers, context)
    return headers
