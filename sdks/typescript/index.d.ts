/**
 * The mesh SDK for Node.js: durable events and request/reply tools, on NATS or RabbitMQ.
 *
 * A payload arrives as the same JSON value, or is refused with a {@link MeshError} of the kind
 * `invalid`, as an unknown option is. An integer beyond ±(2⁵³ − 1) is a `bigint`. An object is sent
 * as the result of its `toJSON`, or else as its own properties, without those that are `undefined`.
 * `NaN`, a `Map`, an `Error`, a `Buffer` and the like are refused.
 *
 * @module
 */

/**
 * A module's handlers, and the events and tools that it uses. It needs no manifest file.
 *
 * ```ts
 * const stock = new Service("stock", { emits: ["reserved"] });
 * stock.on("shop.order.placed", z.object({ id: z.number() }), async (order) => {
 *   await stock.publish("reserved", { order: order.id });
 * });
 * await stock.run();
 * ```
 */
export class Service {
  /** @param name The module's name, which consists of lowercase letters, digits and `-`. */
  constructor(name: string, options?: ServiceOptions);

  readonly name: string;

  /**
   * The connection.
   *
   * @throws {MeshError} If the service is not running.
   */
  readonly broker: Broker;

  /**
   * Registers an event handler, as {@link Broker.subscribe} does. An event whose data does not match
   * the schema is an `undecodable` dead letter. `orderedBy` makes the module ordered.
   */
  on<T>(pattern: string, schema: Schema<T>, handler: Handler<T, ReceivedEvent>, options?: SubscribeOptions): this;
  on(pattern: string, handler: Handler<unknown, ReceivedEvent>, options?: SubscribeOptions): this;

  /**
   * Like {@link on}, but the handler takes arrays. If one of several events fails, each runs again in a batch of
   * its own, without using an attempt. A publish must name its event with `{ context: event.context }`.
   *
   * ```ts
   * archive.onBatch("shop.order.placed", Order, (orders) => save(orders), { size: 500 });
   * ```
   */
  onBatch<T>(pattern: string, schema: Schema<T>, handler: Handler<T[], ReceivedEvent[]>, options?: BatchOptions): this;
  onBatch(pattern: string, handler: Handler<unknown[], ReceivedEvent[]>, options?: BatchOptions): this;

  /**
   * Registers a tool, as {@link Broker.handle} does. Input that does not match the schema fails the
   * call with `MESH.BAD_REQUEST`.
   */
  serve<T>(tool: string, schema: Schema<T>, handler: Handler<T, ToolCall>, options?: ServeOptions): this;
  serve(tool: string, handler: Handler<unknown, ToolCall>, options?: ServeOptions): this;

  /** Publishes one of `emits`. See {@link Broker.publish}. */
  publish(event: string, data: unknown, options?: PublishOptions): Promise<Published>;

  /** Calls one of `calls`. See {@link Broker.request}. */
  request<T = unknown>(tool: string, input: unknown, options?: RequestOptions): Promise<T>;

  /** Returns SQL that adds an event to a transaction. See {@link Broker.outboxStatement}. */
  outboxStatement(event: string, data: unknown, options: OutboxOptions): Promise<Statement>;

  /** Returns SQL that cancels a delayed event. See {@link Broker.cancelStatement}. */
  cancelStatement(event: string, id: string): Promise<Statement>;

  /** Returns SQL that records a handled event in a transaction. See {@link Broker.inboxStatement}. */
  inboxStatement(event: ReceivedEvent | readonly ReceivedEvent[]): Statement;

  /**
   * Returns the text of the manifest file. It has the JSON Schema of each tool and emitted event
   * whose library exports one, as zod 4.2 and ArkType do. Any other is omitted with a warning.
   *
   * @throws {MeshError} If a name or a setting is invalid.
   */
  manifest(): Promise<string>;

  /**
   * Connects and registers the handlers, for an application with its own lifecycle. It fails like
   * {@link connect}. With `MESH_PRINT_MANIFEST=1`, it prints the manifest and ends the process.
   */
  start(): Promise<void>;

  /**
   * Like {@link start}, but does not wait for the broker, so that a web server can serve its other
   * pages. Until the service has connected, it is unhealthy, and a publish or a call waits up to its
   * timeout. A refused credential is logged, and tried again every 5 s. A mistake in the code that
   * shows only once the service has connected, such as an invalid `orderedBy`, ends the process.
   *
   * @throws {MeshError} If `mesh` is missing, or the service's manifest would be invalid.
   */
  startInBackground(): Promise<void>;

  /** Starts the service, and closes it at SIGTERM or Ctrl-C. Another Ctrl-C ends the process at once. */
  run(): Promise<void>;

  /** See {@link Broker.close}. The service can then be started again. */
  close(options?: CloseOptions): Promise<void>;
}

export interface ServiceOptions extends ConnectOptions {
  /** The version in the manifest. A host restarts the module when it changes. Default: `0.1.0`. */
  version?: string;
  /**
   * The events that the service publishes, such as `["reserved"]`. With `{ reserved: schema }`, the
   * manifest also describes their data. {@link Service.publish} does not check it.
   */
  emits?: readonly string[] | Readonly<Record<string, Schema<unknown> | null>>;
  /** The tools that it calls, such as `shop.price`. */
  calls?: readonly string[];
  /** The settings of a manifest's `[delivery]` table. Durations are text, such as `30s`. */
  delivery?: {
    ordered?: boolean;
    /** Whether every process of the service uses the same durable store, which makes an ordered key faster. */
    shared_store?: boolean;
    /** How many event handlers each process may start, such as `10/s`, `600/min` or `100/h`. */
    rate?: string;
    handler_timeout?: string;
    /** How long {@link Service.close} waits for running handlers. A host honours it. Default: `8s`. */
    shutdown_timeout?: string;
    max_attempts?: number;
    initial_delay?: string;
    max_delay?: string;
    max_in_flight?: number;
  };
}

export interface ServeOptions {
  /** The description in the manifest, which people and AI agents see. Default: the name. */
  description?: string;
  /** Describes the output in the manifest. The output is not checked. */
  output?: Schema<unknown>;
}

/** Takes the checked payload, and the event or call that carried it. */
export type Handler<T, R> = (payload: T, received: R) => unknown;

/** Any [Standard Schema](https://standardschema.dev), such as one of zod, Valibot or ArkType. */
export interface Schema<T> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation | Promise<Validation>;
    readonly types?: { readonly output: T } | undefined;
  };
}

interface Validation {
  readonly value?: unknown;
  readonly issues?: readonly SchemaIssue[] | undefined;
}

interface SchemaIssue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/**
 * Runs a service on an in-memory broker of its own, with the retries and dead letters of production.
 * The test acts as every other module.
 *
 * ```ts
 * const mesh = await TestMesh.start(stock);
 * await mesh.publish("shop.order.placed", { id: 7 });
 * const { published } = await mesh.settle();
 * await mesh.close();
 * assert.deepEqual(published["stock.reserved"], [{ order: 7 }]);
 * ```
 */
export class TestMesh {
  private constructor();

  static start(service: Service): Promise<TestMesh>;

  /** Publishes an event that the service handles, as the module in its name. */
  publish(event: string, data: unknown, options?: PublishOptions): Promise<Published>;

  /** Calls one of the service's tools. It fails like {@link Broker.request}. */
  request<T = unknown>(tool: string, input: unknown, options?: RequestOptions): Promise<T>;

  /** Serves one of the service's `calls`, such as `shop.price`. It replaces an earlier fake. */
  fake<T>(tool: string, schema: Schema<T>, handler: Handler<T, ToolCall>): Promise<void>;
  fake(tool: string, handler: Handler<any, ToolCall>): Promise<void>;

  /**
   * Waits until every event has been handled or dead-lettered, and skips the delays between retries.
   * It also waits for the outbox, but not for delayed events that are not due.
   *
   * @throws {MeshError} `timed_out` if handlers are still busy after `timeoutMs`. Default: 30 s.
   */
  settle(options?: { timeoutMs?: number }): Promise<History>;

  /** Settles, lets `durationMs` pass, and settles again. Each delayed event is handled at its own time. */
  advance(durationMs: number, options?: { timeoutMs?: number }): Promise<History>;

  /** Cancels the running handlers, and stops the service. */
  close(): Promise<void>;
}

/** What has happened since a {@link TestMesh} started. */
export interface History {
  /** The data of each event in `emits`, by its full name, in order. A repeated ID counts once. */
  published: Record<string, unknown[]>;
  deadLetters: DeadLetter[];
}

export interface DeadLetter {
  /** The event's full name, such as `shop.order.placed`. */
  name: string;
  data: unknown;
  /** `undecodable`, `rejected`, `max-attempts` or `conflict`. */
  reason: string;
  error: string;
}

/**
 * Starts `mesh runtime`, and connects as the module that `manifest` describes.
 *
 * The broker comes from `MESH_CREDENTIAL`, or else from `MESH_URL`. The open connection keeps the
 * process alive.
 *
 * ```ts
 * const broker = await connect("stock.toml");
 * ```
 *
 * @param manifest The path of the module's manifest. Under a host, the applied manifest in
 * `MESH_MANIFEST` takes its place.
 * @throws {MeshError} If `mesh` is missing, the manifest or the credential is invalid, or the broker
 * refuses the login.
 */
export function connect(manifest: string | URL, options?: ConnectOptions): Promise<Broker>;

export interface ConnectOptions {
  /** Whether `connect`, `subscribe` and `handle` wait for an unreachable broker. Default: `true`. */
  wait?: boolean;
  /** The number of concurrent event handlers, and of handlers for each tool. Default: 16. */
  concurrency?: number;
  /** How long `publish` keeps retrying. Default: 20 s. */
  publishTimeoutMs?: number;
  /** How long a cancelled handler may keep running before this process is ended. Default: 10 s. */
  graceMs?: number;
  /** The address at which to serve `/livez`, `/readyz` and `/metrics`, such as `0.0.0.0:9464`. */
  endpoints?: string;
  /** The URL of a PostgreSQL database, without a pooler, for the outbox, the inbox and the deduplication store. */
  postgres?: string | undefined;
  /** Variables to use instead of this process's, such as `MESH_URL` or `MESH_BIN`. */
  env?: Record<string, string | undefined>;
}

/** A module's connection to the mesh. Each method fails with a {@link MeshError}. */
export interface Broker {
  /** The node and the module in the credential. `node` is empty until the broker has connected. */
  readonly node: string;
  readonly module: string;

  /**
   * Resolves after {@link close}, and rejects if the runtime dies. If nothing handles that, the
   * process exits with status 1. One that keeps running without calling {@link close} does so after
   * `graceMs`.
   */
  readonly closed: Promise<void>;

  /**
   * Publishes one of the manifest's `emits`, and waits until the broker has stored it.
   *
   * In an event handler, the ID is derived from the handled event, `data`, the headers and the
   * baggage. If the handler is retried and publishes the same again, consumers skip it as a duplicate.
   *
   * ```ts
   * await broker.publish("order.placed", { id: 7 });
   * ```
   *
   * @throws {MeshError} After `timed_out`, `disconnected`, `no_quorum`, `full` or `runtime`, the
   * event may have been stored.
   */
  publish(event: string, data: unknown, options?: PublishOptions): Promise<Published>;

  /**
   * Returns SQL that adds one of the manifest's `emits` to a transaction, and selects its `id`.
   *
   * The event is checked as by {@link publish}. It is published once the transaction has committed, and
   * not before its `delayMs` or `at`. This needs the option `postgres`, but no broker.
   *
   * ```ts
   * await client.query(await broker.outboxStatement("order.placed", { id: 7 }, { key: 7 }));
   * ```
   */
  outboxStatement(event: string, data: unknown, options: OutboxOptions): Promise<Statement>;

  /** Returns SQL that cancels the delayed event with this name and ID, and selects whether it was `cancelled` in time. */
  cancelStatement(event: string, id: string): Promise<Statement>;

  /**
   * Returns SQL that records `event` in the handler's transaction, and selects whether it is the `first` to
   * do so. Run it first, and change nothing if it is not. It waits for another transaction with the same event.
   * Given the events of a batch, it selects one row for each, in their order.
   *
   * ```ts
   * const { rows } = await client.query(broker.inboxStatement(event));
   * ```
   */
  inboxStatement(event: ReceivedEvent | readonly ReceivedEvent[]): Statement;

  /**
   * Handles the events that match a pattern, such as `shop.order.placed`, `shop.order.*` or `shop.>`.
   * `T` is not checked at run time; {@link Service.on} does that.
   *
   * If the handler throws or times out, the event is retried with backoff and finally dead-lettered.
   * {@link Reject} and {@link Retry} change that.
   *
   * ```ts
   * await broker.subscribe<Order>("shop.order.placed", async ({ data }) => reserve(data.id));
   * ```
   */
  subscribe<T = unknown>(pattern: string, handler: EventHandler<T>, options?: SubscribeOptions): Promise<void>;

  /**
   * Registers several handlers at the same instant. Use it for overlapping patterns, because a later
   * handler misses the events that an earlier one has already handled.
   *
   * ```ts
   * await broker.subscribeAll([
   *   { pattern: "shop.>", handler: audit },
   *   { pattern: "shop.order.placed", handler: reserve, orderedBy: "/customer" },
   * ]);
   * ```
   */
  subscribeAll(subscriptions: readonly Subscription[]): Promise<void>;

  /**
   * Calls one of the manifest's `calls`, and returns its output. A call is never retried.
   *
   * ```ts
   * const lamps = await broker.request<number>("stock.count", { article: "lamp" });
   * ```
   *
   * @throws {MeshError} Expect `denied`, `no_responders`, `timed_out`, `too_large` and `tool_failed`.
   */
  request<T = unknown>(tool: string, input: unknown, options?: RequestOptions): Promise<T>;

  /** Like {@link request}, but returns the output as JSON text. */
  requestJson(tool: string, input: unknown, options?: RequestOptions): Promise<string>;

  /**
   * Serves one of the manifest's `tools`. The handler returns the output, or throws a
   * {@link ToolFailure}. It must validate its input.
   *
   * ```ts
   * await broker.handle<{ article: string }>("count", ({ input }) => count(input.article));
   * ```
   */
  handle<T = unknown>(tool: string, handler: (call: ToolCall<T>) => unknown): Promise<void>;

  /**
   * Returns the current state, without network traffic.
   *
   * ```ts
   * response.statusCode = (await broker.health()).healthy ? 200 : 503;
   * ```
   */
  health(): Promise<Health>;

  /**
   * Waits for SIGTERM or Ctrl-C, and then closes. It fails if the runtime dies first. Another Ctrl-C
   * ends the process at once with status 130, and the broker redelivers the unfinished events.
   */
  run(): Promise<void>;

  /**
   * Stops receiving, waits for running handlers, and disconnects. Handlers that exceed the timeout
   * are cancelled. Their events are redelivered without using an attempt, unless they still return
   * [without having noticed]{@link Received.signal}. In a handler, this only starts to close.
   */
  close(options?: CloseOptions): Promise<void>;
}

export interface PublishOptions {
  /**
   * The event's ID. It must be unique among the events of one name. Consumers skip a repeat, and
   * dead-letter a different event with a used ID as a `conflict`. Default: derived or random.
   */
  id?: string;
  /** The version of the data's schema. */
  schema?: string;
  headers?: MessageHeaders;
  /** Overrides the active trace, and what is inherited from the running handler. */
  context?: Context;
}

export interface OutboxOptions extends PublishOptions {
  /** Events with the same key, such as the ID of an order, are published in the order of their commits. */
  key: string | number;
  /** How long the event is held back, from when the statement is executed. */
  delayMs?: number;
  /** The time until which it is held back, by the database's clock. */
  at?: Date;
}

/** SQL and its parameters, as the `query` of node-postgres takes them. It has no effect until it is executed. */
export interface Statement {
  /** With `$1`, `$2` and so on for the values. */
  text: string;
  values: (string | null)[];
}

export interface Published {
  id: string;
  /** The position in the stream, on NATS. */
  sequence: number | null;
}

export interface SubscribeOptions {
  /**
   * A JSON pointer to the ordering key, such as `/customer/id`. Events with the same key are handled
   * one at a time, in order, and one without it is `undecodable`. The manifest must have
   * `ordered = true` under `[delivery]`.
   */
  orderedBy?: string;
}

/** With `orderedBy`, a batch has at most one event of each key. */
export interface BatchOptions extends SubscribeOptions {
  /** The number of events at which a batch starts, at most 10,000. Default: 100. */
  size?: number;
  /** How long its first event waits for others, at most 60 s. Default: 100 ms. */
  waitMs?: number;
}

export interface Subscription extends SubscribeOptions {
  pattern: string;
  handler: EventHandler<any>;
}

export interface RequestOptions {
  /** Default: 30 s. */
  timeoutMs?: number;
  headers?: MessageHeaders;
  /** Overrides the active trace, and what is inherited from the running handler. */
  context?: Context;
}

export interface CloseOptions {
  /** Default: the manifest's `shutdown_timeout`, or 8 s. A host waits only for that. */
  timeoutMs?: number;
}

/**
 * The sender's own headers, such as `x-tenant`, which a handler does not pass on by itself. Names
 * arrive in lowercase, and those of the protocol and the brokers are refused. The value of an `x-`
 * header can be any text of up to 16 KiB, once it is percent-encoded.
 */
export type MessageHeaders = Readonly<Record<string, string>>;

/**
 * The cause and the W3C trace context that a handler's publishes and requests inherit until it ends. `null` removes
 * an inherited value, but not a tracer's `traceparent`. An invalid one is refused, so percent-encode
 * the values in `baggage`.
 */
export interface Context {
  causationId?: string | null;
  traceparent?: string | null;
  tracestate?: string | null;
  baggage?: string | null;
}

export type EventHandler<T> = (event: ReceivedEvent<T>) => unknown;

interface Received {
  /** The payload as it was sent. */
  readonly json: string;
  readonly headers: MessageHeaders;
  readonly context: Context;
  /**
   * Aborted when the handler must stop, or when a tool's caller has timed out. Pass it to anything
   * slow. The broker's own methods observe it automatically. It is a getter, which `...` does not copy.
   *
   * A cancelled handler that returns has succeeded only if it has never read this property, and none
   * of its publishes or calls was aborted.
   */
  readonly signal: AbortSignal;
}

export interface ReceivedEvent<T = unknown> extends Received {
  readonly data: T;
  readonly id: string;
  /** The emitting module. A broker with permissions guarantees it if {@link senderVerified}. */
  readonly module: string;
  /** `false` only for a legacy module on RabbitMQ. */
  readonly senderVerified: boolean;
  /** The name without the module, such as `order.placed`. */
  readonly name: string;
  /** The emitter's own, unverified claims. */
  readonly source: string;
  readonly node: string;
  /** When the event was published, in RFC 3339. */
  readonly time: string;
  readonly causationId: string | null;
  readonly schema: string | null;
  /** One more than the number of times that this handler has failed for this event. */
  readonly attempt: number;
  /** Whether the event is a replayed dead letter. */
  readonly replayed: boolean;
  /** Whether an earlier run was cut short by a crash or a shutdown. It may have had effects. */
  readonly interrupted: boolean;
}

export interface ToolCall<T = unknown> extends Received {
  readonly input: T;
  /** The caller, such as `module shop on n1`, if the broker authenticates it. */
  readonly caller: string | null;
  /** The remainder of the caller's timeout. */
  readonly timeoutMs: number | null;
}

/** `docs/reference/runtime.md` in the repository describes each field. */
export interface Health {
  healthy: boolean;
  connected: boolean;
  /** Why each pattern or tool receives nothing, or `null` if it is active. */
  subscriptions: Record<string, string | null>;
  tools: Record<string, string | null>;
  draining: boolean;
  blocked: boolean;
  outage: boolean;
  handlersCannotPublish: boolean;
  refusingAllEvents: boolean;
  eventsAwaitingStore: number;
  eventsAwaitingDeadLetter: number;
  eventsAwaitingRetry: number;
  standby: boolean;
  stalled: boolean;
  timedOutHandlers: number;
  overdueCalls: number;
}

/** JSON text that is sent unchanged, in place of data, an input or an output. */
export class RawJson {
  constructor(text: string);
  readonly text: string;
}

/** `runtime` means that `mesh runtime` did not start or has died. See `docs/reference/runtime.md` for the others. */
export type ErrorKind =
  | "denied"
  | "no_responders"
  | "timed_out"
  | "too_large"
  | "tool_failed"
  | "invalid"
  | "closed"
  | "disconnected"
  | "full"
  | "no_quorum"
  | "unavailable"
  | "not_found"
  | "conflict"
  | "unsupported"
  | "broker"
  | "runtime";

/** An operation of the {@link Broker} has failed. */
export class MeshError extends Error {
  constructor(kind: ErrorKind, message: string, failure?: ToolFailure);
  readonly kind: ErrorKind;
  /** The tool's reply, if the kind is `tool_failed`. */
  readonly failure: ToolFailure | undefined;
}

/** Thrown by a tool handler, to reply with a machine-readable code such as `UNKNOWN_ARTICLE`. */
export class ToolFailure extends Error {
  constructor(code: string, message: string, details?: unknown);
  readonly code: string;
  readonly details: unknown;
}

/** Thrown by an event handler, to dead-letter the event without retrying it. */
export class Reject extends Error {}

/** Thrown by an event handler, to use an attempt and retry after `delayMs`, at most 15 minutes. */
export class Retry extends Error {
  constructor(message: string, delayMs: number);
  readonly delayMs: number;
}
