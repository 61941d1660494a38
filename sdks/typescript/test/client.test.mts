// What the conformance suite does not cover. These tests need a broker in MESH_URL, and `mesh`.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { rmSync, writeFileSync } from "node:fs";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { connect, type MeshError, RawJson, type ReceivedEvent, Retry, Service, ToolFailure } from "meshbus";

const TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736";

/** Connects two new modules. `broker` consumes the events of both, and calls the tool of `peer`. */
async function start(t: TestContext, delivery = "") {
  const name = `m${randomUUID()}`;
  const open = async (module: string, manifest: string) => {
    writeFileSync(`${module}.toml`, `name = '${module}'\nversion = '1'\n${manifest}`);
    const broker = await connect(`${module}.toml`);
    t.after(() => broker.close({ timeoutMs: 0 }));
    return broker;
  };
  const peer = await open(`${name}-peer`, "emits = ['b']\ntools = [{ name = 't', description = 'A tool.' }]");
  const tool = `${peer.module}.t`;
  const uses = `emits = ['a']\nconsumes = ['${name}.a', '${peer.module}.b']\ncalls = ['${tool}']`;
  const broker = await open(name, `${uses}\n[delivery]\n${delivery}`);
  return { broker, name, peer, tool, seen: new EventEmitter() };
}

test("a missing program is reported with the way to install it", async () => {
  for (const MESH_BIN of ["no-such-program", "echo"]) {
    await assert.rejects(connect("a.toml", { env: { MESH_BIN } }), {
      kind: "runtime",
      message: /install the package @meshbus/,
    });
  }
});

test("an invalid payload fails only its own operation", async (t) => {
  const { broker, peer, tool } = await start(t);
  const notJson = ['"\ud800"', "1\x1f2", "1\n2"].map((text) => new RawJson(text));
  for (const data of ["\ud800", { cents: Promise.resolve(1) }, ...notJson]) {
    await assert.rejects(broker.publish("a", data), { kind: "invalid", stack: /client\.test\.mjs/ });
  }
  for (const size of [1 << 20, 9 << 20]) {
    await assert.rejects(broker.publish("a", "x".repeat(size)), { kind: "too_large" });
  }
  await peer.handle<number>("t", ({ input }) => {
    if (input === 0) throw new ToolFailure("EMPTY", "\ud800", { left: 2n ** 70n });
    if (input === 1) throw Object.create(null);
    return "x".repeat(input);
  });
  const fail = (input: number) => broker.request<never>(tool, input).catch((error: MeshError) => error.failure);
  assert.deepEqual((await fail(0))?.details, { left: 2n ** 70n });
  assert.equal((await fail(1))?.code, "MESH.HANDLER_PANICKED");
  assert.equal((await fail(9 << 20))?.code, "MESH.HANDLER_FAILED");
  assert.equal((await broker.health()).healthy, true);
});

test("the cause and the trace pass through a call, also on another broker", async (t) => {
  const { broker, name, peer, tool, seen } = await start(t);
  await peer.handle("t", () => sleep(1).then(() => peer.publish("b", null)));
  const other = await connect(`${name}.toml`, { env: { MESH_STATE: "other" } });
  t.after(() => other.close());
  await broker.subscribe(`${name}.a`, () => other.request(tool, null));
  await broker.subscribe(`${peer.module}.b`, (event) => seen.emit("b", event));
  const received = once(seen, "b");
  const { id } = await broker.publish("a", null, { context: { traceparent: `${TRACE}-00f067aa0ba902b7-01` } });
  const [event] = (await received) as ReceivedEvent[];
  assert.equal(event.causationId, id);
  assert.ok(event.context.traceparent?.startsWith(TRACE));
});

test("a timeout interrupts the handler's own call, and Retry sets the delay", async (t) => {
  const { broker, name, peer, tool, seen } = await start(t, "handler_timeout = '1s'\ninitial_delay = '10ms'");
  await peer.handle("t", ({ signal }) => once(signal, "abort"));
  await broker.subscribe(`${name}.a`, async ({ attempt }) => {
    seen.emit(String(attempt), Date.now());
    if (attempt === 1) await broker.request(tool, null, { timeoutMs: 3_600_000 });
    if (attempt === 2) throw new Retry("later", 500);
  });
  const [[second], [third]] = await Promise.all([once(seen, "2"), once(seen, "3"), broker.publish("a", null)]);
  assert.ok(third - second >= 500);
});

test("close waits for more publishes than fit in the window", async (t) => {
  const { broker } = await start(t);
  const published = Promise.all(Array.from({ length: 1500 }, (_, number) => broker.publish("a", number)));
  await broker.close({ timeoutMs: 60_000 });
  assert.equal(new Set((await published).map(({ id }) => id)).size, 1500);
  await assert.rejects(broker.publish("a", 0), { kind: "closed" });
});

test("a call's timeout includes its wait for earlier calls", async (t) => {
  const { broker, peer, tool } = await start(t);
  await peer.handle("t", ({ signal }) => once(signal, "abort"));
  for (let count = 0; count < 256; count++) broker.request(tool, null, { timeoutMs: 3_600_000 }).catch(() => {});
  await assert.rejects(broker.request(tool, null, { timeoutMs: 10 }), { kind: "timed_out" });
});

test("a handler that closes the broker is not cancelled", async (t) => {
  const { broker, peer, tool } = await start(t);
  await peer.handle("t", () => peer.close().then(() => "done"));
  assert.equal(await broker.request(tool, null), "done");
  await peer.closed;
});

test("a cancelled handler that returns has succeeded, unless it could have noticed", async (t) => {
  const { broker, peer, tool, seen } = await start(t);
  const cancelled = once(seen, "cancelled");
  let running = 0;
  await peer.handle("t", async (call) => {
    if (call.input === "unaware") await peer.publish("b", JSON.stringify(call));
    if (++running === 3) seen.emit("running");
    if (call.input === "signal") await once(call.signal, "abort").then(() => seen.emit("cancelled"));
    await cancelled;
    // The other cancellations arrive before this response.
    await peer.health();
    if (call.input === "publish") await peer.publish("b", null).catch(() => {});
    return "done";
  });
  const calls = ["unaware", "signal", "publish"].map((input) => broker.request(tool, input).catch(() => "failed"));
  await once(seen, "running");
  await peer.close({ timeoutMs: 0 });
  assert.deepEqual(await Promise.all(calls), ["done", "failed", "failed"]);
});

test("a service in the background is unhealthy and waits, until a retry has connected it", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  // The runtime does not wait by itself for a store that it cannot create.
  writeFileSync("blocked", "");
  const env = { MESH_STATE: "blocked" };
  const shop = new Service(`m${randomUUID()}`, { emits: ["a"], calls: ["b.c"], env, publishTimeoutMs: 60_000 });
  await shop.serve("t", () => 1).startInBackground();
  t.after(() => shop.close());
  const published = shop.publish("a", 1);
  await assert.rejects(shop.request("b.c", null, { timeoutMs: 50 }), { kind: "timed_out" });
  assert.equal((await shop.broker.health()).healthy, false);
  while (log.mock.callCount() === 0) await sleep(10);
  rmSync("blocked");
  await published;
  while (!(await shop.broker.health()).healthy) await sleep(10);
  await assert.rejects(new Service("Shop!").startInBackground(), { kind: "invalid" });
});

test("a Node.js that would round large integers is refused", () => {
  const script = `delete JSON.rawJSON; await import("${import.meta.resolve("meshbus")}");`;
  const child = spawnSync(process.execPath, ["--input-type=module", "--eval", script], { timeout: 60_000 });
  assert.match(`${child.stderr}`, /Error: meshbus needs Node.js 26 or newer, but this is v\d+/);
});

test("the runtime's death ends a process that only logs it", () => {
  for (const [start, logger] of [
    ["await shop.start()", "unhandledRejection"],
    ["await shop.startInBackground()", "uncaughtException"],
    ["await shop.start(); shop.broker.closed.catch(console.log)", "warning"],
  ]) {
    const script = `import { execSync } from "node:child_process";
      import { Service } from "${import.meta.resolve("meshbus")}";
      process.on("${logger}", console.log);
      setInterval(() => {}, 1000);
      const shop = new Service("shop", { graceMs: ${logger === "warning" ? 100 : 3_600_000} });
      ${start};
      execSync(\`exec pkill -KILL -P \${process.pid}\`);`;
    const child = spawnSync(process.execPath, ["--input-type=module", "--eval", script], { timeout: 60_000 });
    assert.match(`${child.status} ${child.stderr}`, /^1 mesh: exiting, because `mesh runtime` has exited/);
  }
});

test("the runtime's death fails pending calls and cancels handlers", async (t) => {
  const { broker, peer, tool, seen } = await start(t);
  await peer.handle("t", async ({ signal }) => {
    execFileSync("pkill", ["-KILL", "-P", String(process.pid), "-f", "mesh runtime"]);
    await once(signal, "abort");
    seen.emit("aborted");
  });
  const died = { kind: "runtime", message: /has exited \(SIGKILL\)/ };
  const pending = [broker.request(tool, null), broker.run(), peer.closed];
  await Promise.all([...pending.map((promise) => assert.rejects(promise, died)), once(seen, "aborted")]);
  await assert.rejects(broker.health(), died);
});
