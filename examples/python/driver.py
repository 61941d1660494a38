"""The conformance driver for mesh.py, as specified in docs/conformance.md."""

import asyncio
import json
import sys

import mesh


def write(kind, /, **fields):
    print(json.dumps({"type": kind} | fields), flush=True)


class Driver:
    """Has one method per command, which returns the fields of the reply."""

    capabilities = ["connection", "events"]

    def __init__(self, broker_class=mesh.Broker):
        # The `[delivery]` table of the test manifest.
        self.broker = broker_class(max_attempts=3, initial_delay=0.01)

    async def connect(self, _):
        await self.broker.connect()
        return {"node": self.broker.node, "module": self.broker.module}

    async def publish(self, command):
        await self.broker.publish(command["event"], command["body"], command.get("id"))

    async def subscribe(self, command):
        await self.broker.subscribe(command["pattern"], self.handler(command["pattern"], command["outcome"]))

    async def subscribe_all(self, command):
        await self.broker.subscribe_all({key: self.handler(key, "succeed") for key in command["patterns"]})

    def handler(self, pattern, outcome):
        async def handler(event):
            fields = event._asdict()
            write("event", pattern=pattern, event=fields.pop("name"), **fields)
            match outcome:
                case "fail":
                    raise RuntimeError("requested failure")
                case "reject":
                    raise mesh.Reject("requested rejection")
                case "hang":
                    await asyncio.Future()

        return handler

    async def run(self):
        write("hello", protocol=1, sdk="mesh-py", capabilities=self.capabilities)
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            command = json.loads(line)
            try:
                write("ok", **(await getattr(self, command["type"].replace("-", "_"))(command) or {}))
            except Exception as error:
                write("error", kind="other", message=repr(error))
        if self.broker.started:
            await self.broker.close()


if __name__ == "__main__":
    asyncio.run(Driver().run())
