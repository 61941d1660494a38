// index.d.ts documents the public API.

"use strict";

const { AsyncLocalStorage } = require("node:async_hooks");
const { setMaxListeners } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { fileURLToPath } = require("node:url");
const { types } = require("node:util");

const { MeshError, Reject, Retry, ToolFailure, Undecodable } = require("./errors.js");
const { MAX_TIMER_MS, Runtime, Window, withCallerStack } = require("./runtime.js");
const { inSpan } = require("./tracing.js");

/** @import * as api from "../index.js" */
/** @typedef {{ context: api.Context, controller: AbortController, isFinished: boolean }} Run */

const PROTOCOL = 2;
const DEFAULT_GRACE_MS = 10_000;
const DEFAULT_REQUEST_MS = 30_000;
const DEFAULT_CLOSE_MS = 8000;
/** A wrapper such as `npm start` may pass on a Ctrl-C that this process has also received, within this time. */
const REPEATED_SIGNAL_MS = 500;
const MAX_ERROR_LENGTH = 4096;
const YIELDS = "a handler cannot be a generator, because its code would never run; return a value instead";

class RawJson {
  /** @param {string} text */
  constructor(text) {
    this.text = text;
  }
}

/** @type {typeof api.connect} */
async function connect(manifest, options = {}) {
  const broker = new Broker(options);
  await broker.initialize({ manifest: manifest instanceof URL ? fileURLToPath(manifest) : manifest });
  return broker;
}

/** @implements {api.Broker} */
class Broker {
  node = "";
  module = "";
  closed = Promise.resolve();
  runtime;

  #options;
  /** @type {{ handler: (received: any) => unknown, name: string }[]} The runtime refers to each by its index. */
  #handlers = [];
  /** @type {Map<number, Run>} The running handlers, by the ID of the runtime's request. */
  #runs = new Map();
  /** @type {AsyncLocalStorage<Run>} */
  #currentRun = new AsyncLocalStorage();
  // Separate windows keep slow calls from delaying events.
  #windows = { publish: new Window(), request: new Window() };
  /** @type {Set<Promise<unknown>>} */
  #unconfirmed = new Set();
  /** @type {Promise<void> | undefined} */
  #closing;

  /** @param {api.ConnectOptions} options */
  constructor(options) {
    this.#options = options;
    this.runtime = new Runtime({ ...process.env, ...options.env }, (message) => this.#receive(message));
  }

  /** @param {object} source The parameters that give the manifest. */
  async initialize(source) {
    const { wait, concurrency, endpoints, publishTimeoutMs, graceMs = DEFAULT_GRACE_MS } = this.#options;
    const timeouts = { publishTimeoutMs: millis(publishTimeoutMs), graceMs: millis(graceMs) };
    const params = { protocol: PROTOCOL, processId: process.pid, wait, concurrency, endpoints, ...source, ...timeouts };
    try {
      const identity = await this.runtime.request("initialize", params);
      this.node = identity.node;
      this.module = identity.module;
    } catch (error) {
      await this.runtime.end();
      throw error;
    }
    this.closed = this.runtime.exited.then((reason) => {
      if (reason.kind === "closed") return;
      // The broker redelivers the events of the running handlers.
      for (const run of this.#runs.values()) run.controller.abort(reason);
      setTimeout(
        () => this.#runs.size > 0 && exit(`${reason.message}, and a handler has not stopped`),
        graceMs,
      ).unref();
      throw reason;
    });
  }

  /** @type {api.Broker["publish"]} */
  async publish(event, data, { id, schema, context } = {}) {
    const params = { event, body: encode(data), id, schema };
    const confirmed = this.#send("publish", this.#fullName(event), () => params, context);
    this.#unconfirmed.add(confirmed);
    try {
      return await confirmed;
    } finally {
      this.#unconfirmed.delete(confirmed);
    }
  }

  /** @type {api.Broker["subscribe"]} */
  subscribe(pattern, handler, options) {
    return this.subscribeAll([{ ...options, pattern, handler }]);
  }

  /** @type {api.Broker["subscribeAll"]} */
  async subscribeAll(all) {
    const subscriptions = all.map(({ pattern, orderedBy, handler }) => {
      return { pattern, orderedBy, handler: this.register(handler, pattern) };
    });
    await this.runtime.request("subscribe", { subscriptions });
  }

  /** @type {api.Broker["request"]} */
  async request(tool, input, options) {
    return JSON.parse(await this.requestJson(tool, input, options));
  }

  /** @type {api.Broker["requestJson"]} */
  async requestJson(tool, input, { timeoutMs = DEFAULT_REQUEST_MS, context } = {}) {
    const body = encode(input);
    const params = (waitedMs = 0) => ({ tool, body, timeoutMs: millis(timeoutMs - waitedMs) });
    return (await this.#send("request", tool, params, context, timeoutMs)).body;
  }

  /** @type {api.Broker["handle"]} */
  async handle(tool, handler) {
    await this.runtime.request("handle", { tool, handler: this.register(handler, this.#fullName(tool)) });
  }

  health() {
    return this.runtime.request("health", {});
  }

  /** @type {api.Broker["run"]} */
  async run(options) {
    const stopListening = onSignal(() => void this.close(options));
    try {
      await this.closed;
    } finally {
      stopListening();
    }
  }

  /** @type {api.Broker["close"]} */
  async close({ timeoutMs = DEFAULT_CLOSE_MS } = {}) {
    this.#closing ??= (async () => {
      // Publishes that have been started get their share of the timeout first.
      const start = performance.now();
      const expired = sleep(Math.min(timeoutMs, MAX_TIMER_MS), null, { ref: false });
      await Promise.race([Promise.allSettled(this.#unconfirmed), expired]);
      const remainingMs = millis(timeoutMs - (performance.now() - start));
      // This fails only if the runtime has died, which `closed` reports.
      await this.runtime.request("close", { timeoutMs: remainingMs }).catch(() => {});
      await this.runtime.end();
    })();
    // Closing waits for the handlers, so a handler cannot wait for it.
    if (this.#activeSignal() === undefined) await this.#closing;
  }

  /**
   * @param {(received: any) => unknown} handler
   * @param {string} name The pattern, or the tool's full name.
   */
  register(handler, name) {
    checkHandler(handler);
    return this.#handlers.push({ handler, name }) - 1;
  }

  /** @param {string} name */
  #fullName(name) {
    return name.startsWith(`${this.module}.`) ? name : `${this.module}.${name}`;
  }

  /** Returns the signal of the calling handler. A timer that it has left behind has none. */
  #activeSignal() {
    const run = this.#currentRun.getStore();
    return run && !run.isFinished ? run.controller.signal : undefined;
  }

  /**
   * Sends a request with the context of the calling handler, unless that is cancelled.
   *
   * @param {"publish" | "request"} method
   * @param {string} name The full name of the event or the tool.
   * @param {(waitedMs: number) => object} params Called once there is room in the window.
   * @param {api.Context | undefined} explicit
   * @param {number} [maxWaitMs]
   */
  #send(method, name, params, explicit, maxWaitMs) {
    const inherited = this.#currentRun.getStore()?.context;
    const signal = this.#activeSignal();
    const response = inSpan(method, { name, parent: explicit }, (trace) => {
      const context = { ...inherited, ...explicit, ...trace };
      const sent = this.#windows[method].send(maxWaitMs, (waitedMs) => {
        signal?.throwIfAborted();
        return this.runtime.request(method, { ...params(waitedMs), context });
      });
      return untilAborted(sent, signal);
    });
    return withCallerStack(response);
  }

  /** @param {import("./runtime.js").Message} message */
  #receive({ id = 0, method, params }) {
    switch (method) {
      case "event":
        return void this.#runHandler(id, params, "data", () => ({ outcome: "succeeded" }), eventFailure);
      case "call":
        return void this.#runHandler(id, params, "input", (output) => ({ body: encode(output) }), toolFailure);
      case "cancel":
        return this.#runs.get(params.id)?.controller.abort();
      case "exit":
        return exit(params.message);
    }
  }

  /**
   * Runs a handler, and responds once it has stopped.
   *
   * @param {number} id
   * @param {any} params
   * @param {"data" | "input"} payload The property that holds the parsed body.
   * @param {(output: unknown) => object} onSuccess
   * @param {(error: unknown) => object} onFailure
   */
  async #runHandler(id, { handler, body, ...received }, payload, onSuccess, onFailure) {
    const run = { context: received.context, controller: new AbortController(), isFinished: false };
    const { handler: handle, name: registered } = this.#handlers[handler];
    const isEvent = payload === "data";
    const name = isEvent ? `${received.module}.${received.name}` : registered;
    this.#runs.set(id, run);
    try {
      received[payload] = JSON.parse(body);
      received.json = body;
      received.signal = run.controller.signal;
      const message = { name, parent: run.context, id: received.id };
      const output = await inSpan(isEvent ? "process" : "handle", message, () =>
        this.#currentRun.run(run, handle, received),
      );
      // A wrapper hides a generator function from `checkHandler`.
      if (types.isGeneratorObject(output)) throw new MeshError("invalid", YIELDS);
      this.runtime.respond(id, onSuccess(output));
    } catch (error) {
      const isDeliberate = [Reject, Retry, ToolFailure, Undecodable].some((kind) => error instanceof kind);
      if (!isDeliberate && !run.controller.signal.aborted) {
        const event = `the event ${name} with ID ${JSON.stringify(received.id)}, attempt ${received.attempt}`;
        console.error("mesh: the handler failed for %s:", isEvent ? event : `a call of ${name}`, error);
      }
      try {
        this.runtime.respond(id, onFailure(error));
      } catch (unsendable) {
        this.runtime.respond(id, onFailure(unsendable));
      }
    } finally {
      run.isFinished = true;
      this.#runs.delete(id);
    }
  }
}

/**
 * Calls `close` at SIGTERM or Ctrl-C, and exits at a further Ctrl-C. Returns the function that undoes this.
 *
 * @param {() => void} close
 */
function onSignal(close) {
  let firstMs = Infinity;
  const listener = (/** @type {NodeJS.Signals} */ signal) => {
    firstMs = Math.min(firstMs, performance.now());
    if (signal === "SIGINT" && performance.now() - firstMs > REPEATED_SIGNAL_MS) process.exit(130);
    close();
  };
  process.on("SIGTERM", listener).on("SIGINT", listener);
  return () => process.off("SIGTERM", listener).off("SIGINT", listener);
}

/** @param {unknown} handler */
function checkHandler(handler) {
  if (typeof handler !== "function") throw new MeshError("invalid", "the handler is not a function");
  if (types.isGeneratorFunction(handler)) throw new MeshError("invalid", YIELDS);
}

/** @param {unknown} error */
function eventFailure(error) {
  if (error instanceof Undecodable) return { outcome: "undecodable", message: describe(error) };
  const outcome = error instanceof Reject ? "rejected" : "failed";
  const delayMs = error instanceof Retry ? millis(error.delayMs) : undefined;
  return { outcome, message: describe(error), delayMs };
}

/** @param {unknown} error */
function toolFailure(error) {
  if (error instanceof ToolFailure) {
    return {
      failure: {
        code: error.code,
        message: describe(error),
        details: error.details === undefined ? null : encode(error.details),
      },
    };
  }
  if (error instanceof Undecodable) return { failure: { code: "MESH.BAD_REQUEST", message: describe(error) } };
  const code = error instanceof MeshError ? "MESH.HANDLER_FAILED" : "MESH.HANDLER_PANICKED";
  return { failure: { code, message: describe(error) } };
}

/**
 * Returns an error's message as valid Unicode of a limited length.
 *
 * @param {unknown} error
 */
function describe(error) {
  const message = error instanceof Error ? error.message || error.name : error;
  return Buffer.from(String(message).slice(0, MAX_ERROR_LENGTH)).toString();
}

/**
 * Serialises a payload. Unlike `JSON.stringify`, it refuses to turn NaN into `null`, or a promise or
 * a collection into `{}`.
 *
 * @param {unknown} value
 */
function encode(value) {
  if (value instanceof RawJson) return value.text;
  try {
    const json = JSON.stringify(value ?? null);
    // A replacer is slow, so it is used only if there is a `null` or a `{}` to explain.
    return json.includes("null") || json.includes("{}") ? JSON.stringify(value ?? null, refuseLoss) : json;
  } catch (error) {
    throw new MeshError("invalid", `cannot serialise the payload: ${describe(error)}`);
  }
}

/** @type {(key: string, value: unknown) => unknown} */
function refuseLoss(_, value) {
  if (typeof value === "number" && !Number.isFinite(value)) throw new Error(`JSON has no ${value}`);
  if (value instanceof Promise) throw new Error("it contains a promise; await that first");
  if (value instanceof Map || value instanceof Set) throw new Error(`JSON has no ${value.constructor.name}`);
  return value;
}

/**
 * Rounds a duration up to an integer that the runtime accepts.
 *
 * @param {number | undefined} duration
 */
function millis(duration) {
  return duration === undefined ? undefined : Math.ceil(Math.min(Math.max(duration, 0), MAX_TIMER_MS));
}

/**
 * @template T
 * @param {Promise<T>} promise
 * @param {AbortSignal | undefined} signal
 * @returns {Promise<T>}
 */
function untilAborted(promise, signal) {
  if (signal === undefined) return promise;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    // A handler may have any number of requests in flight.
    setMaxListeners(0, signal);
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/**
 * Ends the process, which is the only way to stop a handler that ignores its signal.
 *
 * @param {string} reason
 */
function exit(reason) {
  console.error(`mesh: exiting, because ${reason}`);
  process.exit(1);
}

module.exports = { Broker, checkHandler, connect, encode, millis, onSignal, RawJson, untilAborted };
