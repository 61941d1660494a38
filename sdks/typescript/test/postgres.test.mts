// The statements of the outbox. These tests need `mesh` and `DATABASE_URL`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type OutboxOptions, Service, TestMesh } from "meshbus";
import { Pool } from "pg";

const DAY_MS = 86_400_000;
const postgres = process.env.DATABASE_URL;

test("events wait for their delay or their time, unless they are cancelled", async (t) => {
  const pool = new Pool({ connectionString: postgres });
  const shop = new Service("shop", { emits: ["due"], postgres });
  const mesh = await TestMesh.start(shop);
  t.after(() => Promise.all([mesh.close(), pool.end()]));
  const add = async (data: string, options: Partial<OutboxOptions>) =>
    (await pool.query(await shop.outboxStatement("due", data, { key: 1, ...options }))).rows[0].id;
  const cancel = async (id: string) => (await pool.query(await shop.cancelStatement("due", id))).rows[0].cancelled;

  await add("delay", { delayMs: 100 * DAY_MS });
  const published = await add("time", { at: new Date(Date.now() + DAY_MS) });
  assert.equal(await cancel(await add("cancelled", { delayMs: DAY_MS })), true);
  assert.deepEqual((await mesh.advance(99 * DAY_MS)).published["shop.due"], ["time"]);
  assert.equal(await cancel(published), false);
  assert.deepEqual((await mesh.advance(DAY_MS)).published["shop.due"], ["time", "delay"]);

  for (const options of [{ key: undefined }, { at: new Date(Number.NaN) }, { delayMs: Infinity }]) {
    await assert.rejects(add("invalid", options), { kind: "invalid" });
  }
});
