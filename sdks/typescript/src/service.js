// index.d.ts documents these classes.

"use strict";

const { Broker, checkHandler, encode, millis, onSignal, untilAborted } = require("./broker.js");
const { MeshError, Undecodable } = require("./errors.js");
const { Runtime } = require("./runtime.js");

/** @import * as api from "../index.js" */

/** @type {(service: Service) => Promise<Broker>} Only `TestMesh` may start a service in this way. */
let startInMemory;

/** @implements {api.Service} */
class Service {
  #declared;
  #options;
  /** @type {api.Subscription[]} */
  #subscriptions = [];
  /** @type {{ name: string, description: string, handler: (call: any) => unknown }[]} */
  #tools = [];
  /** @type {Broker | undefined} Present from the start of `start` to the end of `close`. */
  #broker;

  static {
    startInMemory = (service) => service.#start(true);
  }

  /**
   * @param {string} name
   * @param {api.ServiceOptions} options
   */
  constructor(name, { version, emits, calls, delivery, ...options } = {}) {
    this.name = name;
    this.#declared = { name, version, sdk: "mesh-typescript", emits, calls, delivery };
    this.#options = options;
  }

  /** @type {(pattern: string, ...rest: any[]) => this} */
  on(pattern, ...rest) {
    this.#checkStopped();
    const [handler, options] = withPayload("data", rest);
    this.#subscriptions.push({ ...options, pattern, handler });
    return this;
  }

  /** @type {(tool: string, ...rest: any[]) => this} */
  serve(name, ...rest) {
    this.#checkStopped();
    const [handler, options] = withPayload("input", rest);
    this.#tools.push({ name, description: options?.description ?? name, handler });
    return this;
  }

  /** @returns {api.Broker} */
  get broker() {
    // The module's name is known once the broker has connected.
    if (this.#broker?.module) return this.#broker;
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

  async manifest() {
    const runtime = new Runtime({ ...process.env, ...this.#options.env }, () => {});
    try {
      return (await runtime.request("manifest", { service: this.#declaration() })).text;
    } finally {
      await runtime.end();
    }
  }

  async start() {
    await this.#start(false);
  }

  /** @type {api.Broker["run"]} */
  async run(options) {
    // Listening comes first, so that a signal also ends the wait for an unreachable broker.
    const stopListening = onSignal(() => void this.close(options));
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

  /** @param {boolean} inMemory */
  async #start(inMemory) {
    this.#checkStopped();
    if (process.env.MESH_PRINT_MANIFEST === "1") {
      const text = await this.manifest();
      await new Promise(() => process.stdout.write(text, () => process.exit(0)));
    }
    const broker = new Broker(inMemory ? { ...this.#options, endpoints: undefined } : this.#options);
    this.#broker = broker;
    void broker.runtime.exited.then(() => (this.#broker = undefined));
    try {
      await broker.initialize({ service: this.#declaration(), inMemory });
      for (const { name, handler } of this.#tools) await broker.handle(name, handler);
      // Events come last, because subscribing starts their delivery.
      if (this.#subscriptions.length > 0) await broker.subscribeAll(this.#subscriptions);
    } catch (error) {
      await broker.close({ timeoutMs: 0 });
      throw error;
    }
    return broker;
  }

  #checkStopped() {
    if (this.#broker) throw new MeshError("invalid", `the service ${this.name} is already running`);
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
  async publish(event, data, { id } = {}) {
    return await this.#broker.runtime.request("test.publish", { event, body: encode(data), id });
  }

  /** @type {api.TestMesh["request"]} */
  async request(tool, input, { timeoutMs } = {}) {
    const params = { tool, body: encode(input), timeoutMs: millis(timeoutMs) };
    return JSON.parse((await this.#broker.runtime.request("test.request", params)).body);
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
  async settle({ timeoutMs } = {}) {
    const { published, deadLetters } = await this.#broker.runtime.request("test.settle", {
      timeoutMs: millis(timeoutMs),
    });
    for (const name in published)
      published[name] = published[name].map((/** @type {string} */ body) => JSON.parse(body));
    const parse = (/** @type {any} */ { body, ...letter }) => ({ ...letter, data: JSON.parse(body) });
    return { published, deadLetters: deadLetters.map(parse) };
  }

  close() {
    return this.#broker.close({ timeoutMs: 0 });
  }
}

/**
 * Adapts a handler that takes a payload to one that takes an event or a call.
 *
 * @param {"data" | "input"} root The property that holds the payload.
 * @param {any[]} given An optional schema, the handler and its options.
 * @returns {[handler: (received: any) => unknown, options: any]}
 */
function withPayload(root, given) {
  // A schema can be a function too.
  const [schema, handler, options] = given[0]?.["~standard"] ? given : [undefined, ...given];
  checkHandler(handler);
  if (typeof options === "function") throw new MeshError("invalid", "the schema is not a Standard Schema");
  if (options?.["~standard"]) throw new MeshError("invalid", "the schema must come before the handler");
  if (schema === undefined) return [(received) => handler(received[root], received), options];

  const checked = async (/** @type {any} */ received) => {
    /** @type {Awaited<ReturnType<api.Schema<unknown>["~standard"]["validate"]>>} */
    const result = await schema["~standard"].validate(received[root]);
    if (!result.issues) return handler(result.value, received);
    const { path = [], message = "invalid" } = result.issues[0] ?? {};
    const keys = Array.from(path, (step) => (typeof step === "object" ? step.key : step));
    const field = keys.map((key) => (typeof key === "number" ? `[${key}]` : `.${String(key)}`)).join("");
    throw new Undecodable(`${root}${field}: ${message}`);
  };
  return [checked, options];
}

module.exports = { Service, TestMesh };
