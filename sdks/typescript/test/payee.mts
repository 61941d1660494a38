// Credits accounts in batches, through the inbox and the outbox, until its input ends.

import { Service } from "meshbus";
import { Pool } from "pg";
import { z } from "zod";

const CREDIT = `WITH credit AS (INSERT INTO credits VALUES ($1))
  UPDATE accounts SET credited = credited + $1 WHERE id = $1 % 100`;

const postgres = process.env.DATABASE_URL;
const pool = new Pool({ connectionString: postgres }).on("error", () => {});
pool.on("connect", (client) => client.on("error", () => {}));
const payee = new Service("payee", { emits: ["received"], postgres });

payee.onBatch(
  "payer.sent",
  z.int(),
  async (ids, events) => {
    const tx = await pool.connect();
    try {
      await tx.query("BEGIN");
      const { rows } = await tx.query(payee.inboxStatement(events));
      const transfers = ids.map((id, index) => ({ id, context: events[index].context }));
      const fresh = transfers.filter((_, index) => rows[index].first);
      // All transactions lock the accounts in one order.
      for (const { id, context } of fresh.sort((a, b) => (a.id % 100) - (b.id % 100))) {
        await tx.query(CREDIT, [id]);
        await tx.query(await payee.outboxStatement("received", id, { key: id % 100, context }));
      }
      await tx.query("COMMIT");
      tx.release();
    } catch (error) {
      tx.release(true);
      throw error;
    }
  },
  { size: 10, waitMs: 10 },
);

process.stdin.on("end", () => process.exit(0)).resume();
await payee.run();
