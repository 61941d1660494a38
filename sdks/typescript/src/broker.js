// index.d.ts documents the public API.

"use strict";

const { AsyncLocalStorage } = require("node:async_hooks");
const { setTimeout: sleep } = require("node:timers/promises");
const { fileURLToPath } = require("node:url");
const { types } = require("node:util");

const { MeshError, Reject, Retry, ToolFailure, Undecodable } = require("./errors.js");
const { decode, encode } = require("./json.js");
const {
  CONNECT_OPTIONS,
  checkOptions,
  millis,
  OUTBOX_OPTIONS,
  PUBLISH_OPTIONS,
  REQUEST_OPTIONS,
} = require("./options.js");
const { Received, Run } = require("./run.js");
const { Runtime, Window, withCallerStack } = require("./runtime.js");
const { inboxStatement, outboxParams, requirePostgres, toStatement } = require("./statements.js");
const { inSpan } = require("./tracing.js");

/** @import * as api from "../index.js" */

const PROTOCOL = 4;
const DEFAULT_GRACE_MS = 10_000;
const DEFAULT_REQUEST_MS = 30_000;
/** A wrapper such as `npm start` may pass on a Ctrl-C that this process has also received, within this time. */
const REPEATED_SIGNAL_MS = 500;
const MAX_ERROR_LENGTH = 4096;
const CONTEXT_REMEDY = "pass `{ context: event.context }`, or `{ context: {} }` for none";
const YIELDS = "a handler cannot be a generator, because its code would never run; return a value instead";

/** @type {AsyncLocalStorage<Run>} All brokers share it, because a handler can publish through another service. */
const currentRun = new AsyncLocalStorage();

/** @type {typeof api.connect} */
async function connect(manifest, options) {
  const broker = new Broker(checkOptions(options, CONNECT_OPTIONS));
  try {
    await broker.initialize({ manifest: manifest instanceof URL ? fileURLToPath(manifest) : manifest });
  } catch (error) {
    await broker.runtime.end();
    throw error;
  }
  return broker;
}

/** @implements {api.Broker} */
class Broker {
  node = "";
  module = "";
  closed;
  runtime;

  #options;
  /** @type {{ handler: (received: any) => unknown, name: string }[]} The runtime refers to each by its index. */
  #handlers = [];
  /** @type {Map<number, Run>} The running handlers, by the ID of the runtime's request. */
  #runs = new Map();
  // Separate windows keep slow calls from delaying events.
  #windows = { publish: new Window(), request: new Window(), "outbox.publish": new Window() };
  /** @type {Set<Promise<unknown>>} */
  #unconfirmed = new Set();
  /** @type {Promise<void> | undefined} */
  #closing;
  /** From the manifest. Until the broker has connected, there is nothing to wait for. */
  #shutdownTimeoutMs = 0;

  /** @param {api.ConnectOptions} options */
  constructor(options) {
    this.#options = { ...options, graceMs: options.graceMs ?? DEFAULT_GRACE_MS };
    this.runtime = new Runtime({ ...process.env, ...options.env }, (message) => this.#receive(message));
    this.closed = this.runtime.exited.then((reason) => {
      // A failure to start is reported to the caller that is waiting for it.
      if (reason.kind === "closed" || !this.hasStarted) return;
      this.#exitUnlessHandled(reason);
      throw reason;
    });
  }

  /** Whether the application has been given this broker: once it has connected, or while it does in the background. */
  get hasStarted() {
    return this.module !== "";
  }

  /** @param {object} source The parameters that give the manifest. */
  async initialize(source) {
    const { wait, concurrency, endpoints, postgres, publishTimeoutMs, graceMs } = this.#options;
    const timeouts = { publishTimeoutMs: millis(publishTimeoutMs), graceMs: millis(graceMs) };
    const options = { wait, concurrency, endpoints, postgres, ...timeouts };
    const params = { protocol: PROTOCOL, processId: process.pid, ...options, ...source };
    const result = await this.runtime.request("initialize", params);
    this.node = result.node;
    this.module = result.module;
    this.#shutdownTimeoutMs = result.shutdownTimeoutMs;
  }

  /** @type {api.Broker["publish"]} */
  async publish(event, data, options) {
    const { id, schema, headers, context } = checkOptions(options, PUBLISH_OPTIONS);
    const params = { event, body: encode(data), id, schema, headers };
    const confirmed = this.#send("publish", this.#fullName(event), () => params, context);
    this.#unconfirmed.add(confirmed);
    try {
      return await confirmed;
    } finally {
      this.#unconfirmed.delete(confirmed);
    }
  }

  /** @type {api.Broker["outboxStatement"]} */
  async outboxStatement(event, data, options) {
    requirePostgres(this.#options);
    const { id, schema, headers, context, ...rest } = checkOptions(options, OUTBOX_OPTIONS);
    const params = { event, body: encode(data), id, schema, headers, ...outboxParams(rest) };
    return toStatement(await this.#send("outbox.publish", this.#fullName(event), () => params, context));
  }

  /** @type {api.Broker["cancelStatement"]} */
  async cancelStatement(event, id) {
    requirePostgres(this.#options);
    return toStatement(await this.runtime.request("outbox.cancel", { event, id }));
  }

  /** @type {api.Broker["inboxStatement"]} */
  inboxStatement(event) {
    requirePostgres(this.#options);
    return inboxStatement(event);
  }

  /** @type {api.Broker["subscribe"]} */
  async subscribe(pattern, handler, options) {
    await this.subscribeAll([{ ...checkOptions(options, ["orderedBy"]), pattern, handler }]);
  }

  /** @type {api.Broker["subscribeAll"]} */
  async subscribeAll(all) {
    await this.subscribeTyped(all, new Map());
  }

  /**
   * @param {readonly api.Subscription[]} all
   * @param {Map<string, string | undefined>} schemas The payloads' JSON Schemas, against which `orderedBy` is checked.
   * @param {Map<string, { size: number, waitMs: number }>} [batches] The limits of the handlers that take batches.
   */
  async subscribeTyped(all, schemas, batches) {
    const subscriptions = all.map(({ handler, ...subscription }) => {
      const { pattern = "", orderedBy } = checkOptions(subscription, ["pattern", "orderedBy"]);
      const [schema, batch] = [schemas.get(pattern), batches?.get(pattern)];
      return { pattern, orderedBy, schema, batch, handler: this.register(handler, pattern) };
    });
    await this.runtime.request("subscribe", { subscriptions });
  }

  /** @type {api.Broker["request"]} */
  async request(tool, input, options) {
    return decode(await this.requestJson(tool, input, options));
  }

  /** @type {api.Broker["requestJson"]} */
  async requestJson(tool, input, options) {
    const { timeoutMs = DEFAULT_REQUEST_MS, headers, context } = checkOptions(options, REQUEST_OPTIONS);
    const body = encode(input);
    const params = (waitedMs = 0) => ({ tool, body, headers, timeoutMs: millis(timeoutMs - waitedMs) });
    return (await this.#send("request", tool, params, context, timeoutMs)).body;
  }

  /** @type {api.Broker["handle"]} */
  async handle(tool, handler) {
    await this.runtime.request("handle", { tool, handler: this.register(handler, this.#fullName(tool)) });
  }

  health() {
    return this.runtime.request("health", {});
  }

  /** @param {object} [options] */
  async run(options) {
    checkOptions(options, []);
    const stopListening = onSignal(() => void this.close());
    try {
      await this.closed;
    } finally {
      stopListening();
    }
  }

  /** @type {api.Broker["close"]} */
  async close(options) {
    const { timeoutMs = this.#shutdownTimeoutMs } = checkOptions(options, ["timeoutMs"]);
    this.#closing ??= (async () => {
      // Publishes that have been started get their share of the timeout first.
      const start = performance.now();
      const expired = sleep(millis(timeoutMs), null, { ref: false });
      await Promise.race([Promise.allSettled(this.#unconfirmed), expired]);
      const remainingMs = millis(timeoutMs - (performance.now() - start));
      // This fails only if the runtime has not connected, or has died, which `closed` reports.
      await this.runtime.request("close", { timeoutMs: remainingMs }).catch(() => {});
      await this.runtime.end();
    })();
    // Closing waits for the handlers, so a handler cannot wait for it.
    if (activeRun()?.broker !== this) await this.#closing;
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

  /**
   * Keeps a process whose runtime has died from running on, unable to send or receive anything.
   *
   * @param {MeshError} reason
   */
  #exitUnlessHandled(reason) {
    // The broker redelivers the events of the running handlers.
    for (const run of this.#runs.values()) run.cancel(reason);
    // The rejection of `closed` would end the process by itself, unless the application has a listener that logs it.
    const exitIfUnhandled = (/** @type {unknown} */ error) => error === reason && exit(reason.message);
    process.on("unhandledRejection", exitIfUnhandled);
    setImmediate(() => process.off("unhandledRejection", exitIfUnhandled));
    setTimeout(() => {
      if (this.#runs.size > 0) exit(`${reason.message}, and a handler has not stopped`);
      if (this.#closing === undefined) exit(reason.message);
    }, millis(this.#options.graceMs)).unref();
  }

  /**
   * Sends a request with the context of the calling handler, unless that is cancelled.
   *
   * @param {"publish" | "request" | "outbox.publish"} method
   * @param {string} name The full name of the event or the tool.
   * @param {(waitedMs: number) => object} params Called once there is room in the window.
   * @param {api.Context | undefined} explicit
   * @param {number} [maxWaitMs]
   */
  #send(method, name, params, explicit, maxWaitMs) {
    const run = activeRun();
    if (run?.isBatch && method !== "request" && explicit === undefined) {
      const problem = `a batch has several events, so ${name} must name the one that has caused it`;
      throw new MeshError("invalid", `${problem}; ${CONTEXT_REMEDY}`);
    }
    // A task that has outlived its handler may be working for other events. A tracer's baggage is that handler's too.
    const ended = run ? undefined : currentRun.getStore();
    if (ended && explicit === undefined) logLateUse(name, ended);
    const message = { name, parent: explicit, inherited: run?.contextFor(this), keepsBaggage: !ended };
    const response = inSpan(method === "request" ? method : "publish", message, (context) => {
      /** @param {AbortSignal} [signal] */
      const send = (signal) =>
        this.#windows[method].send(maxWaitMs, (waitedMs) => {
          signal?.throwIfAborted();
          return this.runtime.request(method, Object.assign(params(waitedMs), context));
        });
      return run ? run.untilCancelled(send) : send();
    });
    return withCallerStack(response);
  }

  /** @param {import("./runtime.js").Message} message */
  #receive({ id = 0, method, params }) {
    switch (method) {
      case "event":
      case "batch":
        return void this.#runHandler(
          id,
          params,
          "data",
          (_, unaffected) => ({ outcome: "succeeded", unaffected }),
          eventFailure,
        );
      case "call":
        return void this.#runHandler(
          id,
          params,
          "input",
          (output, unaffected) => ({ body: encode(output), unaffected }),
          toolFailure,
        );
      case "cancel":
        return this.#runs.get(params.id)?.cancel();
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
   * @param {(output: unknown, isUnaffected: boolean) => object} onSuccess
   * @param {(error: unknown) => object} onFailure
   */
  async #runHandler(id, params, payload, onSuccess, onFailure) {
    const { handler: handle, name: registered } = this.#handlers[params.handler];
    const run = new Run(this, params.context ?? {}, registered);
    run.isBatch = params.events !== undefined;
    const receive = (/** @type {any} */ { handler: _, body, ...metadata }) =>
      Object.assign(new Received(run), metadata, { json: body });
    /** @type {any[]} */
    const all = run.isBatch ? params.events.map(receive) : [receive(params)];
    const isEvent = payload === "data";
    const name = isEvent && !run.isBatch ? `${params.module}.${params.name}` : registered;
    this.#runs.set(id, run);
    try {
      for (const each of all) each[payload] = decode(each.json);
      const message = { name, parent: run.context, id: params.id };
      const received = run.isBatch ? all : all[0];
      const output = await inSpan(isEvent ? "process" : "handle", message, () => currentRun.run(run, handle, received));
      // A wrapper hides a generator function from `checkHandler`.
      if (types.isGeneratorObject(output)) throw new MeshError("invalid", YIELDS);
      this.runtime.respond(id, onSuccess(output, run.isUnaffected));
    } catch (error) {
      const isDeliberate = [Reject, Retry, ToolFailure, Undecodable].some((kind) => error instanceof kind);
      if (!isDeliberate && !run.isCancelled) {
        console.error("mesh: the handler failed for %s:", isEvent ? describeEvents(all) : `a call of ${name}`, error);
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

/** @param {api.ReceivedEvent[]} events */
function describeEvents(events) {
  const [{ module, name, id, attempt }] = events;
  const first = `the event ${module}.${name} with ID ${JSON.stringify(id)}`;
  return events.length > 1 ? `a batch of ${events.length}, from ${first}` : `${first}, attempt ${attempt}`;
}

/** Returns the run of the calling handler. A timer that it has left behind has none. */
function activeRun() {
  const run = currentRun.getStore();
  return run?.isFinished ? undefined : run;
}

/**
 * @param {string} name The event or the tool.
 * @param {Run} run
 */
function logLateUse(name, run) {
  if (run.hasLoggedLateUse) return;
  run.hasLoggedLateUse = true;
  const problem = `${name} is sent by a task that has outlived the handler for ${run.name}`;
  console.error("mesh: %s, so it has neither a cause nor baggage; %s", problem, CONTEXT_REMEDY);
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
 * Ends the process, which is the only way to stop a handler that ignores its signal.
 *
 * @param {string} reason
 */
function exit(reason) {
  console.error(`mesh: exiting, because ${reason}`);
  process.exit(1);
}

exports.Broker = Broker;
exports.checkHandler = checkHandler;
exports.connect = connect;
exports.exit = exit;
exports.onSignal = onSignal;
