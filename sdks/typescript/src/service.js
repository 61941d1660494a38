// index.d.ts documents these classes.

"use strict";

const { setTimeout: sleep } = require("node:timers/promises");

const { Broker, checkHandler, exit, onSignal } = require("./broker.js");
const { MeshError, Undecodable } = require("./errors.js");
const { decode, encode } = require("./json.js");
const { CONNECT_OPTIONS, checkOptions, millis, PUBLISH_OPTIONS, REQUEST_OPTIONS } = require("./options.js");
const { untilAborted } = require("./run.js");
const { Runtime } = require("./runtime.js");
const { longMillis } = require("./statements.js");

/** @import * as api from "../index.js" */

const RECONNECT_DELAY_MS = 5000;
const SERVE_OPTIONS = ["description", "output"];

/** @type {(service: Service) => Promise<Broker>} Only `TestMesh` may start a service in this way. */
let startInMemory;

/** @implements {api.Service} */
class Service {
  #declared;
  #options;
  /** @type {api.Subscription[]} */
  #subscriptions = [];
  /** @type {Map<string, string | undefined>} The JSON Schemas of the ordered handlers' payloads, by pattern. */
  #orderedSchemas = new Map();
  /** @type {Map<string, { size: number, waitMs: number }>} The limits of the batch handlers, by pattern. */
  #batches = new Map();
  /** @type {{ name: string, description: string, handler: (call: any) => unknown }[]} */
  #tools = [];
  /** @type {{ of: "data" | "input" | "output", name: string, schema: any }[]} */
  #schemas = [];
  /** @type {Broker | undefined} The latest connection. */
  #broker;
  /** From the start of `start` to the end of `close`. */
  #isRunning = false;

  static {
    startInMemory = (service) => service.#start(true);
  }

  /**
   * @param {string} name
   * @param {api.ServiceOptions} options
   */
  constructor(name, { emits = [], ...rest } = {}) {
    const hasSchemas = Object.prototype.toString.call(emits) === "[object Object]";
    const given = { ...rest, emits: hasSchemas ? Object.keys(emits) : emits };
    const { version, calls, delivery } = checkOptions(given, [
      "version",
      "emits",
      "calls",
      "delivery",
      ...CONNECT_OPTIONS,
    ]);
    this.name = name;
    this.#declared = { name, version, sdk: "mesh-typescript", emits: given.emits, calls, delivery };
    this.#options = rest;
    if (hasSchemas) this.#schemas = Object.entries(emits).map(([name, schema]) => ({ of: "data", name, schema }));
  }

  /** @type {(pattern: string, ...rest: any[]) => this} */
  on(pattern, ...rest) {
    this.#checkStopped();
    const [handler, options, schema] = withPayload("data", rest);
    this.#subscriptions.push({ ...checkOptions(options, ["orderedBy"]), pattern, handler });
    if (schema && options?.orderedBy) this.#orderedSchemas.set(pattern, toExhaustiveSchema(schema));
    return this;
  }

  /** @type {(pattern: string, ...rest: any[]) => this} */
  onBatch(pattern, ...rest) {
    this.#checkStopped();
    const [handler, options, schema] = withPayloads(rest);
    const { size = 100, waitMs = 100, orderedBy } = checkOptions(options, ["size", "waitMs", "orderedBy"]);
    this.#subscriptions.push({ pattern, handler, orderedBy });
    this.#batches.set(pattern, { size, waitMs: millis(waitMs) });
    if (schema && orderedBy) this.#orderedSchemas.set(pattern, toExhaustiveSchema(schema));
    return this;
  }

  /** @type {(tool: string, ...rest: any[]) => this} */
  serve(name, ...rest) {
    this.#checkStopped();
    const [handler, options, input] = withPayload("input", rest);
    // A schema is not JSON, and is checked when it is exported.
    const { description } = checkOptions(options?.output ? { ...options, output: null } : options, SERVE_OPTIONS);
    this.#tools.push({ name, description: description ?? name, handler });
    this.#schemas.push({ of: "input", name, schema: input }, { of: "output", name, schema: options?.output });
    return this;
  }

  /** @returns {api.Broker} */
  get broker() {
    if (this.#isRunning && this.#broker?.hasStarted) return this.#broker;
    throw new MeshError("closed", `the service ${this.name} is not running; call \`run\` or await \`start\` first`);
  }

  /** @type {api.Broker["publish"]} */
  async publish(event, data, options) {
    return await this.broker.publish(event, data, options);
  }

  /** @type {api.Broker["request"]} */
  async request(tool, input, options) {
    return await this.broker.request(tool, input, options);
  }

  /** @type {api.Broker["outboxStatement"]} */
  async outboxStatement(event, data, options) {
    return await this.broker.outboxStatement(event, data, options);
  }

  /** @type {api.Broker["cancelStatement"]} */
  async cancelStatement(event, id) {
    return await this.broker.cancelStatement(event, id);
  }

  /** @type {api.Broker["inboxStatement"]} */
  inboxStatement(event) {
    return this.broker.inboxStatement(event);
  }

  async manifest() {
    const runtime = new Runtime({ ...process.env, ...this.#options.env }, () => {});
    try {
      const schemas = this.#schemas.flatMap(({ of, name, schema }) => {
        const warn = (/** @type {unknown} */ cause) =>
          console.error(`mesh: omitting the schema for the ${of} of ${name}: ${cause}`);
        const text = schema && toJsonSchema(schema, warn);
        return text ? [{ of, name, text }] : [];
      });
      return (await runtime.request("manifest", { service: this.#declaration(), schemas })).text;
    } finally {
      await runtime.end();
    }
  }

  async start() {
    await this.#start(false);
  }

  async startInBackground() {
    await this.#start(false, async (steps, broker) => {
      // This fails if `mesh` is missing, or the declaration is invalid.
      await broker.runtime.request("manifest", { service: this.#declaration() });
      broker.module = this.name;
      // This fails only if the runtime has exited, which `closed` reports.
      inOrder(steps.map((step) => () => untilSuccessful(broker, step))).catch(() => {});
    });
  }

  /** @param {object} [options] */
  async run(options) {
    checkOptions(options, []);
    // Listening comes first, so that a signal also ends the wait for an unreachable broker.
    const stopListening = onSignal(() => void this.close());
    try {
      const broker = await this.#start(false);
      await broker.closed;
    } catch (error) {
      if (!(error instanceof MeshError && error.kind === "closed")) throw error;
    } finally {
      stopListening();
    }
  }

  /** @type {api.Broker["close"]} */
  async close(options) {
    await this.#broker?.close(options);
  }

  /**
   * @param {boolean} inMemory
   * @param {(steps: (() => Promise<void>)[], broker: Broker) => Promise<void>} perform
   */
  async #start(inMemory, perform = inOrder) {
    this.#checkStopped();
    if (process.env.MESH_PRINT_MANIFEST === "1") {
      const text = await this.manifest();
      await new Promise(() => process.stdout.write(text, () => process.exit(0)));
    }
    const broker = new Broker(inMemory ? { ...this.#options, endpoints: undefined } : this.#options);
    // A runtime that has died ends the process, unless its broker is closed.
    void this.#broker?.close();
    this.#broker = broker;
    this.#isRunning = true;
    void broker.runtime.exited.then(() => (this.#isRunning = false));
    const steps = [() => broker.initialize({ service: this.#declaration(), inMemory })];
    for (const { name, handler } of this.#tools) steps.push(() => broker.handle(name, handler));
    // Events come last, because subscribing starts their delivery.
    if (this.#subscriptions.length > 0) {
      steps.push(() => broker.subscribeTyped(this.#subscriptions, this.#orderedSchemas, this.#batches));
    }
    try {
      await perform(steps, broker);
    } catch (error) {
      await broker.close({ timeoutMs: 0 });
      throw error;
    }
    return broker;
  }

  #checkStopped() {
    if (this.#isRunning) throw new MeshError("invalid", `the service ${this.name} is already running`);
  }

  #declaration() {
    const isOrdered = this.#subscriptions.some(({ orderedBy }) => orderedBy !== undefined);
    return {
      ...this.#declared,
      consumes: this.#subscriptions.map(({ pattern }) => pattern),
      tools: this.#tools.map(({ name, description }) => ({ name, description })),
      delivery: { ordered: isOrdered || undefined, ...this.#declared.delivery },
    };
  }
}

/** @implements {api.TestMesh} */
class TestMesh {
  #broker;
  /** @type {Map<string, (call: api.ToolCall) => unknown>} */
  #fakes = new Map();

  /** @param {Broker} broker */
  constructor(broker) {
    this.#broker = broker;
  }

  /** @param {Service} service */
  static async start(service) {
    return new TestMesh(await startInMemory(service));
  }

  /** @type {api.TestMesh["publish"]} */
  async publish(event, data, options) {
    const params = { ...checkOptions(options, PUBLISH_OPTIONS), event, body: encode(data) };
    return await this.#broker.runtime.request("test.publish", params);
  }

  /** @type {api.TestMesh["request"]} */
  async request(tool, input, options) {
    const { timeoutMs, ...rest } = checkOptions(options, REQUEST_OPTIONS);
    const params = { ...rest, tool, body: encode(input), timeoutMs: millis(timeoutMs) };
    return decode((await this.#broker.runtime.request("test.request", params)).body);
  }

  /** @type {(tool: string, ...rest: any[]) => Promise<void>} */
  async fake(tool, ...rest) {
    const [handler] = withPayload("input", rest);
    const isServed = this.#fakes.has(tool);
    this.#fakes.set(tool, handler);
    if (isServed) return;
    // A fake that never answers is the way to test a timeout, so it must not keep the mesh busy.
    const serve = (/** @type {api.ToolCall} */ call) =>
      untilAborted(Promise.resolve(this.#fakes.get(tool)?.(call)), call.signal);
    await this.#broker.runtime.request("test.handle", { tool, handler: this.#broker.register(serve, tool) });
  }

  /** @type {api.TestMesh["settle"]} */
  settle(options) {
    return this.advance(0, options);
  }

  /** @type {api.TestMesh["advance"]} */
  async advance(durationMs, options) {
    const { timeoutMs } = checkOptions(options, ["timeoutMs"]);
    const { published, deadLetters } = await this.#broker.runtime.request("test.settle", {
      advanceMs: longMillis(durationMs),
      timeoutMs: millis(timeoutMs),
    });
    for (const name in published) published[name] = published[name].map(decode);
    const parse = (/** @type {any} */ { body, ...letter }) => ({ ...letter, data: decode(body) });
    return { published, deadLetters: deadLetters.map(parse) };
  }

  close() {
    return this.#broker.close({ timeoutMs: 0 });
  }
}

/** @param {(() => Promise<void>)[]} steps */
async function inOrder(steps) {
  for (const step of steps) await step();
}

/**
 * Repeats a step of a service's start until it succeeds, or the runtime has exited.
 *
 * @param {Broker} broker
 * @param {() => Promise<void>} step
 */
async function untilSuccessful(broker, step) {
  const name = broker.module;
  let logged;
  while (true) {
    try {
      return await step();
    } catch (error) {
      if (!(error instanceof MeshError) || ["closed", "runtime"].includes(error.kind)) throw error;
      // Only a change to the code or the installation can cure these.
      const isConnected = broker.node !== "";
      if (error.kind === "unsupported" || (error.kind === "invalid" && isConnected)) {
        exit(`${name} cannot start: ${error.message}`);
      }
      if (error.message !== logged) console.error(`mesh: ${name} has not started, and tries again: ${error.message}`);
      logged = error.message;
    }
    await sleep(RECONNECT_DELAY_MS, null, { ref: false });
  }
}

/**
 * Returns a schema's JSON Schema as text, if its library can export it (https://standardschema.dev/json-schema).
 *
 * @param {any} schema
 * @param {(cause: unknown) => void} onFailure
 * @param {(part: { zodSchema: any }) => void} [override] Is called for each part of a zod schema.
 */
function toJsonSchema(schema, onFailure, override) {
  try {
    if (!schema["~standard"]?.jsonSchema) throw new Error("it does not implement Standard JSON Schema");
    // zod then leaves a bigint or a date undescribed, instead of the whole object that contains it.
    const libraryOptions = schema["~standard"].vendor === "zod" ? { unrepresentable: "any", override } : undefined;
    // A payload is always what the schema accepts, because only the receiver applies its conversions.
    return encode(schema["~standard"].jsonSchema.input({ target: "draft-2020-12", libraryOptions }));
  } catch (error) {
    onFailure(error instanceof Error ? error.message : error);
  }
}

/**
 * Like `toJsonSchema`, but returns nothing if the payload can have other fields than the result shows.
 *
 * @param {any} schema
 */
function toExhaustiveSchema(schema) {
  const ignore = () => {};
  let hasPreprocessing = false;
  const text = toJsonSchema(schema, ignore, ({ zodSchema }) => {
    hasPreprocessing ||= zodSchema.def?.in?.def.type === "transform";
  });
  return hasPreprocessing ? undefined : text;
}

/**
 * Adapts a handler that takes a payload to one that takes an event or a call.
 *
 * @param {"data" | "input"} root The property that holds the payload.
 * @param {any[]} given An optional schema, the handler and its options.
 * @returns {[handler: (received: any) => unknown, options: any, schema?: unknown]}
 */
function withPayload(root, given) {
  const [handler, options, schema] = splitArguments(given);
  if (schema === undefined) return [(received) => handler(received[root], received), options];
  return [async (received) => handler(await validate(schema, root, received), received), options, schema];
}

/**
 * Like `withPayload`, for a handler that takes a batch.
 *
 * @param {any[]} given
 * @returns {[handler: (events: any) => unknown, options: any, schema?: unknown]}
 */
function withPayloads(given) {
  const [handler, options, schema] = splitArguments(given);
  const payload = (/** @type {any} */ event) => (schema === undefined ? event.data : validate(schema, "data", event));
  return [async (events) => handler(await Promise.all(events.map(payload)), events), options, schema];
}

/**
 * @param {any[]} given An optional schema, the handler and its options.
 * @returns {[handler: (payload: unknown, received: unknown) => unknown, options: any, schema?: api.Schema<unknown>]}
 */
function splitArguments(given) {
  // A schema can be a function too.
  const [schema, handler, options] = given[0]?.["~standard"] ? given : [undefined, ...given];
  checkHandler(handler);
  if (typeof options === "function") throw new MeshError("invalid", "the schema is not a Standard Schema");
  if (options?.["~standard"]) throw new MeshError("invalid", "the schema must come before the handler");
  return [handler, options, schema];
}

/**
 * Returns the payload of an event or a call, as the schema converts it.
 *
 * @param {api.Schema<unknown>} schema
 * @param {"data" | "input"} root
 * @param {any} received
 */
async function validate(schema, root, received) {
  const result = await schema["~standard"].validate(received[root]);
  if (!result.issues) return result.value;
  const { path = [], message = "invalid" } = result.issues[0] ?? {};
  const keys = Array.from(path, (step) => (typeof step === "object" ? step.key : step));
  const field = keys.map((key) => (typeof key === "number" ? `[${key}]` : `.${String(key)}`)).join("");
  throw new Undecodable(`${root}${field}: ${message}`);
}

module.exports = { Service, TestMesh };
