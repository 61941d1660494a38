// A module of the endurance test. benches/src/endurance/module.rs describes what it does.

import { existsSync, openSync, writeSync } from "node:fs";
import { basename } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { connect, Reject } from "../../sdks/typescript/src/index.js";

const KEYS = 8;
const FAULT_MS = 2000;

const { MODULE, CONSUMES, MESH_MANIFEST } = process.env;
const INTERVAL_MS = Number(process.env.INTERVAL_MS);
const file = openSync(`../logs/${MODULE}.jsonl`, "a");
const node = basename(process.cwd());
const broker = await connect(MESH_MANIFEST);

function log(outcome, tick, interrupted = false) {
  writeSync(file, JSON.stringify({ at: Date.now(), node, process: process.pid, outcome, tick, interrupted }) + "\n");
}

async function handle({ data: tick, interrupted }) {
  if (tick.faulty && tick.sequence % 100 === 25) await sleep(FAULT_MS);
  if (tick.faulty && tick.sequence % 100 === 75 && Date.now() < tick.sent + FAULT_MS) {
    log("failed", tick, interrupted);
    throw new Error("too early");
  }
  if (tick.faulty && tick.sequence % 500 === 499) {
    log("rejected", tick, interrupted);
    throw new Reject("invalid on purpose");
  }
  log("handled", tick, interrupted);
}

let isRunning = true;
process.on("SIGTERM", () => (isRunning = false));

async function publish(index) {
  const key = `${Date.now()}-${process.pid}-${index}`;
  let sequence = 0;
  let tick;
  while (isRunning) {
    const pause = sleep(INTERVAL_MS);
    if (tick || existsSync("../traffic")) {
      tick ??= { key, sequence, faulty: index === 0, sent: Date.now() };
      try {
        await broker.publish("tick", tick, { id: `${key}-${sequence}` });
        log("confirmed", tick);
        sequence += 1;
        tick = undefined;
      } catch {
        log("unconfirmed", tick);
      }
    }
    await pause;
  }
}

await broker.subscribe(CONSUMES, handle, { orderedBy: MODULE.endsWith("-ordered") ? "/key" : undefined });
for (let index = 0; index < KEYS; index++) publish(index);
await broker.run();
