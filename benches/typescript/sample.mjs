// Takes one sample with the TypeScript SDK or nats.js, as benches/src/load.rs does with the other clients.
//
// Arguments: the client, the workload, the directory with the credentials and manifests, the broker's process ID, its
// URL, the number of operations in flight, and the number of lines in an order.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

import { connect } from "../../sdks/typescript/src/index.js";

const WARM_UP_MS = 500;
// The just-in-time compiler needs longer than a Rust client to reach its steady rate.
const COMPILE_MS = 3000;
const SAMPLE_MS = 2000;

const [client, workload, dir, brokerId, url] = process.argv.slice(2);
const [IN_FLIGHT, LINES] = process.argv.slice(7).map(Number);

/** The publishers that wait for a handler to receive their event, by order number. */
const unhandled = new Map();
let nextNumber = 0;

async function mesh() {
  const [sender, receiver] = await Promise.all(
    ["m0", "m1"].map((name) => {
      const env = { MESH_CREDENTIAL: `${dir}/n1.${name}.json`, MESH_STATE: dir };
      return connect(`${dir}/${name}.toml`, { env });
    }),
  );
  await receiver.handle("echo", ({ input }) => input);
  await receiver.subscribe("m0.placed", ({ data }) => unhandled.get(data.number)());
  return {
    call: (order) => sender.request("m1.echo", order),
    publish: (order) => sender.publish("placed", order),
    connections: [sender, receiver],
  };
}

/** Uses the SDK's stream and pull consumer. The broker confirms each event, and each is acknowledged. */
async function natsJs() {
  const require = createRequire(import.meta.url);
  const { jetstream } = require("@nats-io/jetstream");
  const open = () => require("@nats-io/transport-node").connect({ servers: url, tls: {} });
  const [sender, receiver] = await Promise.all([open(), open()]);
  const consumer = await jetstream(receiver).consumers.get("EVENTS", "n1_m1");
  const handle = (event) => {
    unhandled.get(event.json().number)();
    event.ack();
  };
  await consumer.consume({ callback: handle });
  const reply = (_, call) => call.respond(JSON.stringify(call.json()));
  receiver.subscribe("mesh.tools.m1.echo", { queue: "serve", callback: reply });
  await receiver.flush();
  const stream = jetstream(sender);
  return {
    call: async (order) => (await sender.request("mesh.tools.m1.echo", JSON.stringify(order), { timeout: 30_000 })).json(),
    publish: (order) => stream.publish("mesh.events.m0.placed", JSON.stringify(order), { msgID: crypto.randomUUID() }),
    connections: [sender, receiver],
  };
}

const { call, publish, connections } = await (client === "NatsJs" ? natsJs() : mesh());

async function runOnce() {
  const line = (_, quantity) => ({ article: "lamp-0012345", quantity, price: 19.99, gift: false });
  const order = { number: nextNumber++, customer: "Ada Smith", lines: Array.from({ length: LINES }, line) };
  if (workload === "Calls") return call(order);
  const handled = new Promise((resolve) => unhandled.set(order.number, resolve));
  await publish(order);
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
const clients = [process.pid, ...proc(process.pid, `task/${process.pid}/children`).split(" ").filter(Boolean)];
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
await Promise.all(connections.map((connection) => connection.close()));
console.log(JSON.stringify(sample));
