"""Starts a trace that passes through Rust and TypeScript and returns here. Prints each span."""

import asyncio

from meshbus import Service
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider


class Printer(SpanProcessor):
    def on_end(self, span: ReadableSpan) -> None:
        assert span.context
        parent = span.parent.span_id if span.parent else 0
        print(f"span {span.context.trace_id:032x} {span.context.span_id:016x} {parent:016x} {span.name}", flush=True)


provider = TracerProvider()
provider.add_span_processor(Printer())
trace.set_tracer_provider(provider)

shop = Service("shop", emits=["placed", "notified"])


@shop.serve("address")
def address() -> None:
    shop.blocking.publish("notified", None)


async def main() -> None:
    with trace.get_tracer("test").start_as_current_span("order"):
        # The handler must not become a child of the span in which the service starts.
        await shop.__aenter__()
        await shop.publish("placed", None)
    print("ready", flush=True)
    await shop.broker.run()


asyncio.run(main())
