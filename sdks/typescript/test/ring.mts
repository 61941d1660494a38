// A module of the cutover tests. It does what tests/src/cutover/module.rs does, except for `shop`.

import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { connect, type ReceivedEvent, Reject, Retry } from "meshbus";

type Duration = { secs: number; nanos: number };

const SECOND = 1_000_000;
const config = JSON.parse(process.env.MESH_CUTOVER_MODULE!);
const broker = await connect(`modules/${config.name}.toml`);
let isRunning = true;

const millis = ({ secs, nanos }: Duration) => secs * 1000 + nanos / 1e6;
const now = () => Date.now() * 1000;

function log(record: unknown) {
  appendFileSync(`logs/${config.name}.jsonl`, `${JSON.stringify([now(), record])}\n`);
}

async function handle({ name, data: [stream, number], interrupted }: ReceivedEvent<[string, number]>) {
  const started = now();
  if (name === "invalid") throw new Reject("invalid on purpose");
  const isFailing = name === "flaky" && Math.floor(number / SECOND) % 4 === 0 && started < number + 5 * SECOND;
  if (isFailing) throw new Retry("too early", 1000);
  if (name === "slow") await sleep(2000);
  log({ Handled: { stream, number, interrupted, started } });
}

async function publishTick() {
  if (!existsSync("traffic")) return log("Idle");
  const stream = `${config.name}.tick`;
  const number = now();
  await broker.publish("tick", [stream, number], { id: `${stream}-${number}` }).then(
    ({ sequence }) => log({ Published: { stream, number, backend: sequence ? "Nats" : "RabbitMq", started: number } }),
    (error) => log({ PublishFailed: String(error) }),
  );
}

async function callTool() {
  if (!existsSync("traffic")) return;
  const number = now();
  const reply = await broker.request(`${config.callee}.double`, [number, { secs: 0, nanos: 0 }]).catch(String);
  log(reply === number * 2 ? "Called" : { CallFailed: String(reply) });
}

let wasHealthy: boolean | undefined;
async function logHealth() {
  const { healthy } = await broker.health();
  if (healthy !== wasHealthy) log({ Health: { process: config.process, healthy } });
  wasHealthy = healthy;
}

async function repeat(intervalMs: number, step: () => Promise<void>) {
  while (isRunning) await Promise.all([step(), sleep(intervalMs)]);
}

await broker.handle<[number, Duration]>("double", ({ input: [number, delay] }) => sleep(millis(delay), number * 2));
const orderedBy = config.ordered ? "/0" : undefined;
await broker.subscribeAll(config.consumes.map((pattern: string) => ({ pattern, handler: handle, orderedBy })));

process.on("SIGTERM", () => (isRunning = false));
const loops = [repeat(100, logHealth)];
if (config.role === "Ring") {
  loops.push(repeat(millis(config.interval), publishTick), repeat(5 * millis(config.interval), callTool));
}
await Promise.all(loops);
await broker.close();
