// `Service`, its checked payloads and `TestMesh`. These tests need only `mesh`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { connect, type MeshError, type Schema, Service, TestMesh } from "meshbus";
import { z } from "zod";

const Order = z.object({ id: z.int(), lines: z.array(z.object({ price: z.number() })).default([]) });

test("a wrong payload is undecodable or a refused call", async (t) => {
  const stock = new Service("stock", { emits: ["reserved"] });
  stock.on("shop.placed", Order, (order, event) => stock.publish("stock.reserved", [order.lines.length, event.id]));
  // @ts-expect-error The handler's type comes from the schema.
  stock.serve("count", Order, (order) => order.missing ?? order.id);
  const mesh = await TestMesh.start(stock);
  t.after(() => mesh.close());

  await mesh.publish("shop.placed", { id: 7 }, { id: "first" });
  const wrong = { id: 7, lines: [{ price: "1" }] };
  await mesh.publish("shop.placed", wrong);
  const { published, deadLetters } = await mesh.settle();
  assert.deepEqual(published, { "stock.reserved": [[0, "first"]] });
  assert.deepEqual(
    deadLetters.map(({ name, reason, data }) => [name, reason, data]),
    [["shop.placed", "undecodable", wrong]],
  );
  assert.match(deadLetters[0].error, /data\.lines\[0\]\.price: /);

  assert.equal(await mesh.request("count", { id: 7 }), 7);
  const failure = await mesh.request<never>("count", {}).catch((error: MeshError) => error.failure);
  assert.match(`${failure?.code} ${failure?.message}`, /^MESH\.BAD_REQUEST input\.id: /);
});

test("an ordering key must fit the schema", async () => {
  const stock = new Service("stock");
  const Wrapped = z.preprocess((data: { order: unknown }) => data.order, Order);
  stock.on("shop.sent", Wrapped, () => {}, { orderedBy: "/order/id" });
  stock.on("shop.placed", Order, () => {}, { orderedBy: "/lines/0/price" });
  stock.on("shop.paid", Order, () => {}, { orderedBy: "/order_id" });
  const start = TestMesh.start(stock).then((mesh) => mesh.close());
  await assert.rejects(start, /by \/order_id: the type of its payload has no such field/);
});

test("a task that outlives its handler inherits nothing", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  const ended = Promise.withResolvers<void>();
  const seen: unknown[] = [];
  let worker: Promise<unknown> | undefined;
  const stock = new Service("stock", { emits: ["reserved"] });
  stock.on("shop.placed", () => {
    worker = ended.promise.then(() => stock.publish("reserved", "late"));
    return stock.publish("reserved", "early");
  });
  stock.on("stock.reserved", (data, event) => seen.push([data, event.context.baggage ?? null]));
  const mesh = await TestMesh.start(stock);
  t.after(() => mesh.close());

  await mesh.publish("shop.placed", 1, { context: { baggage: "tenant=a" } });
  await mesh.settle();
  ended.resolve();
  await worker;
  await mesh.settle();
  assert.deepEqual(seen, [
    ["early", "tenant=a"],
    ["late", null],
  ]);
  assert.match(log.mock.calls[0].arguments.join(" "), /outlived the handler for shop\.placed/);
});

test("a bigint arrives as an integer although the program gives it a toJSON", async (t) => {
  Object.assign(BigInt.prototype, { toJSON: () => "a string" });
  t.after(() => Reflect.deleteProperty(BigInt.prototype, "toJSON"));
  const mesh = await TestMesh.start(new Service("stock").serve("echo", (input) => input));
  t.after(() => mesh.close());
  assert.deepEqual(await mesh.request("echo", { id: 2n ** 63n }), { id: 2n ** 63n });
});

test("a failure is logged with its event", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  const stock = new Service("stock", { version: "2", delivery: { max_attempts: 1 } });
  const mesh = await TestMesh.start(stock.on("shop.*", () => Promise.reject(new Error("down"))));
  t.after(() => mesh.close());
  await mesh.publish("shop.placed", 1, { id: "first" });
  await mesh.settle();
  assert.match(log.mock.calls[0].arguments.join(" "), /shop\.placed with ID "first", attempt 1/);
  assert.match(await stock.manifest(), /version = "2"/);
});

test("a schema can be an asynchronous function with path segments", async (t) => {
  const validate = async () => ({ issues: [{ message: "no", path: [{ key: "id" }] }] });
  const schema: Schema<never> = Object.assign(() => {}, { "~standard": { validate } });
  const mesh = await TestMesh.start(new Service("stock").serve("count", schema, () => 1));
  t.after(() => mesh.close());
  await assert.rejects(mesh.request("count", {}), /input\.id: no/);
});

test("a generator is refused, or fails if it is wrapped", async (t) => {
  async function* generator() {}
  const stock = new Service("stock", { delivery: { max_attempts: 1 } });
  assert.throws(() => stock.on("shop.placed", generator), /generator/);
  const mesh = await TestMesh.start(stock.on("shop.placed", () => generator()));
  t.after(() => mesh.close());
  await mesh.publish("shop.placed", 1);
  assert.match((await mesh.settle()).deadLetters[0].error, /generator/);
});

test("a fake replaces an earlier one, and need not answer", async (t) => {
  const stock = new Service("stock", { calls: ["shop.price"] });
  const mesh = await TestMesh.start(stock);
  t.after(() => mesh.close());
  await mesh.fake("shop.price", () => 1);
  await mesh.fake("shop.price", () => new Promise(() => {}));
  await assert.rejects(stock.request("shop.price", null, { timeoutMs: 50 }), { kind: "timed_out" });
  await mesh.settle();
});

test("the manifest follows the code", async () => {
  const stock = new Service("stock").on("shop.placed", () => {}, { orderedBy: "/id" });
  const manifest = await stock.serve("count", () => 1, { description: "Counts." }).manifest();
  for (const line of [
    'sdk = "mesh-typescript"',
    'consumes = ["shop.placed"]',
    "ordered = true",
    'description = "Counts."',
  ]) {
    assert.ok(manifest.includes(line), manifest);
  }
});

test("the manifest has the schemas that can be exported", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  const stock = new Service("stock", { emits: { reserved: z.object({ order: z.int() }), gone: null } });
  stock.serve("count", Order, () => 1, { output: z.boolean() });
  stock.serve("find", z.object({ serial: z.bigint() }), () => 1);
  stock.serve("other", { "~standard": { validate: (value) => ({ value }) } }, () => 1);
  const manifest = await stock.manifest();
  for (const part of [
    /emits = \["reserved", "gone"\]/,
    /input = .*"lines"/s,
    /output = .*"boolean"/s,
    /reserved = .*"order"/s,
  ]) {
    assert.match(manifest, part);
  }
  assert.match(manifest, /"serial"/);
  assert.match(log.mock.calls.at(-1)?.arguments[0], /omitting the schema for the input of other/);
});

test("an option that would have no effect is refused", async (t) => {
  const shop = new Service("shop", { emits: ["placed"], calls: ["stock.count"] });
  const typo = { delay: 60_000 } as never;
  assert.throws(() => new Service("shop", typo), /unknown option `delay`/);
  assert.throws(() => shop.on("a.b", () => {}, typo), /unknown option `delay`/);
  assert.throws(() => shop.serve("a", () => {}, typo), /unknown option `delay`/);
  const mesh = await TestMesh.start(shop);
  t.after(() => mesh.close());
  for (const operation of [
    () => connect("shop.toml", typo),
    () => shop.publish("placed", 1, typo),
    () => shop.publish("placed", 1, "id" as never),
    () => shop.publish("placed", 1, { id: NaN as never }),
    () => shop.publish("placed", 1, { context: { tenant: "acme" } as never }),
    () => shop.request("stock.count", 1, typo),
    () => shop.request("stock.count", 1, { timeoutMs: NaN }),
    () => shop.broker.subscribe("a.b", () => {}, typo),
    () => shop.close(typo),
    () => Reflect.apply(shop.run, shop, [typo]),
    () => mesh.publish("a.b", 1, typo),
    () => mesh.settle(typo),
  ]) {
    await assert.rejects(operation, { kind: "invalid", message: /option|duration|tenant/ }, String(operation));
  }
});

test("misuse fails at once", async (t) => {
  const shop = new Service("shop", { emits: ["placed"] });
  await assert.rejects(shop.publish("placed", 1), /is not running/);
  assert.throws(() => shop.on("a.b", (() => {}) as never, () => {}), /not a Standard Schema/);
  assert.throws(() => shop.on("a.b", () => {}, Order as never), /before the handler/);
  const mesh = await TestMesh.start(shop);
  t.after(() => mesh.close());
  assert.throws(() => shop.serve("late", () => {}), /already running/);
});

test("closing ends the wait for a broker", async () => {
  const shop = new Service("shop", { env: { MESH_URL: "nats://127.0.0.1:1" } });
  await Promise.all([shop.run(), shop.close()]);
});

test("a publish from a batch must name its event", async (t) => {
  const stock = new Service("stock", { emits: ["reserved"], delivery: { max_attempts: 1 } });
  const sizes: number[] = [];
  const reserve = async (orders: unknown[]) => {
    sizes.push(orders.length);
    await stock.publish("reserved", 0);
  };
  const mesh = await TestMesh.start(stock.onBatch("shop.placed", reserve, { size: 2, waitMs: 60_000 }));
  t.after(() => mesh.close());
  await Promise.all([mesh.publish("shop.placed", 1), mesh.publish("shop.placed", 2)]);
  const { deadLetters } = await mesh.settle();
  assert.deepEqual(sizes, [2, 1, 1]);
  assert.match(deadLetters[0].error, /stock\.reserved must name the one/);
});
