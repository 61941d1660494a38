"""The conformance driver, as specified in docs/reference/conformance.md."""

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import meshbus
from meshbus import Broker, Event, MeshError, RawJson, Reject, Subscription, ToolCall, ToolFailedError, ToolFailure

KINDS = {"denied": "denied", "no_responders": "no-responders", "timed_out": "timed-out", "too_large": "too-large"}


def write(type: str, /, **fields: object) -> None:
    print(json.dumps({"type": type} | fields), flush=True)


def event_handler(broker: Broker, pattern: str, outcome: str) -> Callable[[Event], Awaitable[None]]:
    async def handle(event: Event) -> None:
        claims = {"id": event.id, "source": event.source, "node": event.node}
        write("event", pattern=pattern, module=event.module, event=event.name, body=event.json, **claims)
        match outcome:
            case "fail":
                raise RuntimeError("the handler failed")
            case "reject":
                raise Reject("the handler rejected the event")
            case "hang":
                await asyncio.Future()
            case "publish":
                await broker.publish("order.placed", {})

    return handle


async def execute(broker: Broker, command: dict[str, Any]) -> dict[str, object]:
    async def serve(call: ToolCall) -> RawJson:
        write("request", tool=command["tool"], body=call.json)
        if command.get("crash"):
            raise RuntimeError("the handler crashed")
        if failure := command.get("failure"):
            raise ToolFailure(failure["code"], failure["message"])
        return RawJson(call.json)

    match command["type"]:
        case "publish":
            await broker.publish(command["event"], RawJson(command["body"]), id=command.get("id"))
        case "subscribe":
            handler = event_handler(broker, command["pattern"], command["outcome"])
            await broker.subscribe(command["pattern"], handler, ordered_by=command.get("key"))
        case "subscribe-all":
            patterns = command["patterns"]
            await broker.subscribe_all(Subscription(it, event_handler(broker, it, "succeed")) for it in patterns)
        case "serve":
            await broker.handle(command["tool"], serve)
        case "call":
            tool = f"{command['module']}.{command['tool']}"
            timeout = command["timeoutMs"] / 1000
            return {"body": await broker.request_json(tool, RawJson(command["body"]), timeout=timeout)}
    return {}


async def main() -> None:
    write("hello", protocol=1, sdk="mesh-python", capabilities=["connection", "events", "tools"])
    broker = None
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        command = json.loads(line)
        try:
            if command["type"] == "connect":
                broker = await meshbus.connect(os.environ["MESH_MANIFEST"], wait=False, publish_timeout=5)
                write("ok", node=broker.node, module=broker.module)
            else:
                assert broker, "not connected"
                write("ok", **await execute(broker, command))
        except ToolFailedError as error:
            write("error", kind="tool-failure", code=error.failure.code, message=error.failure.message)
        except MeshError as error:
            write("error", kind=KINDS.get(error.kind, "other"), message=str(error))
    if broker:
        await broker.close()


asyncio.run(main())
