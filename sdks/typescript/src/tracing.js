// Records spans if the OpenTelemetry API is installed. Their names are those of the Rust SDK.

"use strict";

const { MeshError } = require("./errors.js");

/** @import { Context } from "../index.js" */

/** The span kind, the operation type and the start of the subject. */
const OPERATIONS = /** @type {const} */ ({
  publish: ["PRODUCER", "send", "mesh.events"],
  request: ["CLIENT", "send", "mesh.tools"],
  process: ["CONSUMER", "process", "mesh.events"],
  handle: ["SERVER", "process", "mesh.tools"],
});

/** @type {typeof import("@opentelemetry/api") | undefined} */
let otel;
try {
  // Bundlers treat a `require` as optional only in a `try` block.
  otel = require("@opentelemetry/api");
} catch {
  otel = undefined;
}

/**
 * Runs an operation on the event or tool `name` in a span. The span continues the trace in `parent`,
 * or the active one if `parent` has none.
 *
 * @template T
 * @param {keyof typeof OPERATIONS} operation
 * @param {{ name: string, parent?: Context, id?: string }} message
 * @param {(trace?: Context) => T | Promise<T>} run Receives the span's headers.
 * @returns {T | Promise<T>}
 */
function inSpan(operation, { name, parent = {}, id }, run) {
  if (otel === undefined) return run();
  const { context, propagation, trace, ROOT_CONTEXT, SpanKind, SpanStatusCode } = otel;
  const [kind, type, prefix] = OPERATIONS[operation];
  const subject = `${prefix}.${name}`;
  const attributes = {
    "messaging.system": "mesh",
    "messaging.operation.name": operation,
    "messaging.operation.type": type,
    "messaging.destination.name": subject,
    "messaging.message.id": id,
  };
  // A handler has inherited whatever span was active when the module connected.
  const base = propagation.extract(type === "process" ? ROOT_CONTEXT : context.active(), parent);
  const span = trace
    .getTracer("meshbus")
    .startSpan(`${operation} ${subject}`, { kind: SpanKind[kind], attributes }, base);
  const active = trace.setSpan(base, span);
  return context.with(active, async () => {
    try {
      const headers = {};
      propagation.inject(active, headers);
      return await run(headers);
    } catch (error) {
      // The message could contain the payload.
      const errorType = error instanceof MeshError ? error.kind : error instanceof Error ? error.name : "_OTHER";
      span.setAttribute("error.type", errorType).setStatus({ code: SpanStatusCode.ERROR });
      throw error;
    } finally {
      span.end();
    }
  });
}

module.exports = { inSpan };
