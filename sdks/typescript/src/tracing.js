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
 * or the active one if `parent` has none. Without `keepsBaggage`, only `parent` can give the message baggage.
 *
 * @template T
 * @param {keyof typeof OPERATIONS} operation
 * @param {{ name: string, parent?: Context, inherited?: Context, id?: string, keepsBaggage?: boolean }} message
 * @param {(params: object) => T | Promise<T>} run Receives the parameters `context` and `span` for the runtime.
 * @returns {T | Promise<T>}
 */
function inSpan(operation, { name, parent, inherited, id, keepsBaggage = true }, run) {
  const merged = merge(inherited, parent);
  if (otel === undefined) return run({ context: merged });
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
  const base = propagation.extract(type === "process" ? ROOT_CONTEXT : context.active(), strings(parent));
  const span = trace
    .getTracer("meshbus")
    .startSpan(`${operation} ${subject}`, { kind: SpanKind[kind], attributes }, base);
  const active = trace.setSpan(base, span);
  return context.with(active, async () => {
    try {
      if (type === "process") return await run({});
      const headers = inject(active);
      // A propagator rewrites baggage, and drops what it cannot parse. It is used only for its own changes.
      const unchanged = inherited?.baggage && inject(propagation.extract(ROOT_CONTEXT, strings(inherited))).baggage;
      if (!keepsBaggage || parent?.baggage !== undefined || headers.baggage === unchanged) delete headers.baggage;
      if (parent?.tracestate !== undefined) delete headers.tracestate;
      return await run({ context: merged, span: headers });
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

/**
 * Applies the caller's changes to a handler's context. A `tracestate` belongs to its own `traceparent`.
 *
 * @param {Context | undefined} inherited
 * @param {Context | undefined} changes
 */
function merge(inherited, changes) {
  if (!changes) return inherited;
  if (typeof changes !== "object") throw new MeshError("invalid", "the context is not an object");
  const given = Object.fromEntries(Object.entries(changes).filter(([, value]) => value !== undefined));
  return { ...inherited, ...("traceparent" in given && { tracestate: null }), ...given };
}

/** @param {Context | undefined} context */
function strings(context) {
  return Object.fromEntries(Object.entries(context ?? {}).filter(([, value]) => typeof value === "string"));
}

/** @param {import("@opentelemetry/api").Context} context */
function inject(context) {
  /** @type {Record<string, string>} */
  const headers = {};
  otel?.propagation.inject(context, headers);
  return headers;
}

module.exports = { inSpan };
