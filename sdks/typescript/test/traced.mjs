// Continues a trace with the OpenTelemetry SDK, which only the full tier installs. Prints each span.

import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { Service } from "meshbus";

function onEnd(span) {
  const { traceId, spanId } = span.spanContext();
  console.log(`span ${traceId} ${spanId} ${span.parentSpanContext?.spanId} ${span.name}`);
}
new NodeTracerProvider({ spanProcessors: [{ onStart() {}, onEnd }] }).register();

const mail = new Service("mail", { calls: ["shop.address"] });
await mail.on("stock.reserved", () => mail.request("shop.address", null)).start();
console.log("ready");
