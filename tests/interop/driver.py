"""The conformance driver for mesh.py: driver.py CAPABILITY..."""

import asyncio
import json
import sys

import mesh
import nats

ERROR_KINDS = {
    mesh.Denied: "denied",
    mesh.Failure: "tool-failure",
    nats.errors.NoRespondersError: "no-responders",
    TimeoutError: "timed-out",
}


def write(kind, /, **fields):
    print(json.dumps({"type": kind} | fields), flush=True)


class Driver:
    """Has one method per command, which returns the fields of the reply."""

    def __init__(self):
        self.broker = mesh.Broker()
        self.grants = 0

    async def connect(self, _):
        await self.broker.connect()
        return {"node": self.broker.node, "module": self.broker.module}

    async def publish(self, command):
        await self.broker.publish(command["event"], command["body"], command.get("id"))

    async def subscribe(self, command):
        pattern = command["pattern"]
        await self.broker.subscribe({pattern: self.handler(pattern, command["outcome"])}, command.get("key"))

    async def subscribe_all(self, command):
        await self.broker.subscribe({key: self.handler(key, "succeed") for key in command["patterns"]})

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
                case "publish":
                    await self.broker.publish("order.placed", "{}")

        return handler

    async def serve(self, command):
        def handler(body):
            write("request", tool=command["tool"], body=body)
            if command.get("crash"):
                raise RuntimeError("requested crash")
            if failure := command.get("failure"):
                raise mesh.Failure(**failure)
            return body

        await self.broker.serve(command["tool"], handler)

    async def call(self, command):
        arguments = (command[field] for field in ("module", "tool", "body", "timeoutMs"))
        return {"body": await self.broker.call(*arguments)}

    async def provide(self, _):
        def grant(request):
            consumer = request["consumer"]
            write("grant", provision=request["provision"], contributed=request["contributed"], **consumer)
            self.grants += 1
            return {"user": "{node}.{module}".format(**consumer), "password": f"secret-{self.grants}"}

        def withdraw(request):
            write("withdraw", provision=request["provision"], **request["consumer"])

        await self.broker.provide(grant, withdraw)

    async def read_grant(self, command):
        return {"credential": self.broker.read_grant(command["provision"])}

    async def run(self, capabilities):
        write("hello", protocol=1, sdk="mesh-py", capabilities=capabilities)
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            command = json.loads(line)
            try:
                write("ok", **(await getattr(self, command["type"].replace("-", "_"))(command) or {}))
            except Exception as error:
                code = error.code if isinstance(error, mesh.Failure) else None
                write("error", kind=ERROR_KINDS.get(type(error), "other"), message=str(error), code=code)
        if self.broker.started:
            await self.broker.close()


def main(capabilities):
    asyncio.run(Driver().run(capabilities))


if __name__ == "__main__":
    main(sys.argv[1:])
