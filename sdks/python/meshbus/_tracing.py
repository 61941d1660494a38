"""Records spans if the OpenTelemetry API is installed. Their names are those of the Rust SDK."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import cast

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
    operation: str, name: str, parent: Context | None, inherited: Context, id: str | None = None
) -> AbstractContextManager[Context]:
    """Runs an operation on the event or tool `name` in a span, and yields the context to send.

    The span continues the trace in `parent`, or the active one if `parent` has none.
    """
    context = inherited | parent if parent else inherited
    return _span(_tracer, operation, name, parent or {}, context, id) if _tracer else nullcontext(context)


@contextmanager
def _span(
    tracer: "trace.Tracer", operation: str, name: str, parent: Context, context: Context, id: str | None
) -> Iterator[Context]:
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
    base = propagate.extract({key: value for key, value in parent.items() if value}, base)
    current = tracer.start_span(f"{operation} {subject}", base, trace.SpanKind[kind], attributes)
    token = active.attach(trace.set_span_in_context(current, base))
    try:
        headers: dict[str, str] = {}
        propagate.inject(headers)
        yield cast(Context, context | headers)
    except BaseException as error:
        # The message could contain the payload.
        current.set_attribute("error.type", error.kind if isinstance(error, MeshError) else type(error).__name__)
        current.set_status(trace.StatusCode.ERROR)
        raise
    finally:
        active.detach(token)
        current.end()
