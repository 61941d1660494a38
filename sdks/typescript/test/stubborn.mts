// A module whose handler never finishes its first run. The event's data says how it waits.

import { setTimeout as sleep } from "node:timers/promises";

import { connect } from "meshbus";

const broker = await connect("stock.toml", { graceMs: 500 });
await broker.subscribe<string>("shop.placed", async ({ data, attempt, interrupted, signal }) => {
  console.log(`${data}: attempt ${attempt}${interrupted ? ", interrupted" : ""}`);
  if (interrupted) return;
  if (data === "cancellable") await sleep(3_600_000, null, { signal });
  if (data === "hanging" || data === "background") await sleep(3_600_000);
  if (data === "blocking") Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
});
console.log("ready");
await broker.run();
