// Takes one sample with the TypeScript SDK, as benches/src/load.rs does with the other clients.
//
// Arguments: the workload, the directory with the credentials and manifests, and the broker's process ID.

import { readFileSync } from "node:fs";

import { connect } from "../../sdks/typescript/src/index.js";

const IN_FLIGHT = 64;
const WARM_UP_MS = 500;
// The just-in-time compiler needs longer than a Rust client to reach its steady rate.
const COMPILE_MS = 3000;
const SAMPLE_MS = 2000;

const [workload, dir, brokerId] = process.argv.slice(2);
const [sender, receiver] = await Promise.all(
  ["m0", "m1"].map((name) => {
    const env = { MESH_CREDENTIAL: `${dir}/n1.${name}.json`, MESH_STATE: dir };
    return connect(`${dir}/${name}.toml`, { env });
  }),
);

/** The publishers that wait for a handler to receive their event, by order number. */
const unhandled = new Map();
let nextNumber = 0;
await receiver.handle("echo", ({ input }) => input);
await receiver.subscribe("m0.placed", ({ data }) => unhandled.get(data.number)());

async function runOnce() {
  const line = (_, quantity) => ({ article: "lamp-0012345", quantity, price: 19.99, gift: false });
  const order = { number: nextNumber++, customer: "Ada Smith", lines: Array.from({ length: 15 }, line) };
  if (workload === "Calls") return sender.request("m1.echo", order);
  const handled = new Promise((resolve) => unhandled.set(order.number, resolve));
  await sender.publish("placed", order);
  await handled;
  unhandled.delete(order.number);
}

/** Keeps `inFlight` operations running, and returns their sorted latencies. */
async function runFor(inFlight, durationMs) {
  const end = performance.now() + durationMs;
  const latencies = [];
  const repeat = async () => {
    for (let start = performance.now(); start < end; start = performance.now()) {
      await runOnce();
      latencies.push(performance.now() - start);
    }
  };
  await Promise.all(Array.from({ length: inFlight }, repeat));
  return latencies.sort((first, second) => first - second);
}

const proc = (id, file) => readFileSync(`/proc/${id}/${file}`, "utf8");
const clients = [process.pid, ...proc(process.pid, `task/${process.pid}/children`).trim().split(" ")];
const sum = (values) => values.reduce((total, value) => total + Number(value), 0);
const cpuMicros = (ids) => 10_000 * sum(ids.flatMap((id) => proc(id, "stat").split(") ")[1].split(" ").slice(11, 13)));
const percentile = (latencies, percent) => latencies[Math.floor((latencies.length * percent) / 100)];

await runFor(IN_FLIGHT, COMPILE_MS);
const sequential = await runFor(1, WARM_UP_MS);
const before = { client: cpuMicros(clients), broker: cpuMicros([brokerId]), time: performance.now() };
const latencies = await runFor(IN_FLIGHT, SAMPLE_MS);
const sample = {
  rate: (1000 * latencies.length) / (performance.now() - before.time),
  p50: percentile(latencies, 50),
  p99: percentile(latencies, 99),
  sequential: percentile(sequential, 50),
  client_cpu: (cpuMicros(clients) - before.client) / latencies.length,
  broker_cpu: (cpuMicros([brokerId]) - before.broker) / latencies.length,
  memory: (sum(clients.map((id) => proc(id, "status").match(/VmHWM:\s*(\d+)/)[1])) * 1024) / 1e6,
};
await Promise.all([sender.close(), receiver.close()]);
console.log(JSON.stringify(sample));
