// The conformance driver, as specified in docs/reference/conformance.md.

import { createInterface } from "node:readline";

import { type Broker, connect, MeshError, RawJson, type ReceivedEvent, Reject, ToolFailure } from "meshbus";

const KINDS: Record<string, string> = {
  denied: "denied",
  no_responders: "no-responders",
  timed_out: "timed-out",
  too_large: "too-large",
  tool_failed: "tool-failure",
};

let broker: Broker | undefined;

function print(type: string, fields: object) {
  console.log(JSON.stringify({ type, ...fields }));
}

function eventHandler(broker: Broker, pattern: string, outcome: string) {
  return async ({ module, name, id, source, node, json, signal }: ReceivedEvent) => {
    print("event", { pattern, module, event: name, id, source, node, body: json });
    if (outcome === "fail") throw new Error("the handler failed");
    if (outcome === "reject") throw new Reject("the handler rejected the event");
    if (outcome === "hang") await new Promise((resolve) => signal.addEventListener("abort", resolve));
    if (outcome === "publish") await broker.publish("order.placed", {});
  };
}

async function execute(command: any): Promise<object | void> {
  if (command.type === "connect") {
    broker = await connect(process.env.MESH_MANIFEST!, { wait: false, publishTimeoutMs: 5000 });
    return { node: broker.node, module: broker.module };
  }
  if (broker === undefined) throw new Error("not connected");
  switch (command.type) {
    case "publish":
      return void (await broker.publish(command.event, new RawJson(command.body), { id: command.id }));
    case "subscribe":
      return broker.subscribe(command.pattern, eventHandler(broker, command.pattern, command.outcome), {
        orderedBy: command.key,
      });
    case "subscribe-all":
      return broker.subscribeAll(
        command.patterns.map((pattern: string) => ({ pattern, handler: eventHandler(broker!, pattern, "succeed") })),
      );
    case "serve":
      return broker.handle(command.tool, ({ json }) => {
        print("request", { tool: command.tool, body: json });
        if (command.crash) throw new Error("the handler crashed");
        if (command.failure) throw new ToolFailure(command.failure.code, command.failure.message);
        return new RawJson(json);
      });
    case "call": {
      const tool = `${command.module}.${command.tool}`;
      return { body: await broker.requestJson(tool, new RawJson(command.body), { timeoutMs: command.timeoutMs }) };
    }
    default:
      throw new Error(`unknown command ${command.type}`);
  }
}

print("hello", { protocol: 1, sdk: "mesh-typescript", capabilities: ["connection", "events", "tools"] });
for await (const line of createInterface({ input: process.stdin })) {
  try {
    print("ok", (await execute(JSON.parse(line))) ?? {});
  } catch (error) {
    if (!(error instanceof MeshError)) throw error;
    const { code, message } = error.failure ?? { code: undefined, message: error.message };
    print("error", { kind: KINDS[error.kind] ?? "other", code, message });
  }
}
await broker?.close();
