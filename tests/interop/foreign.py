"""A Python realm that uses both federation profiles over nats-server, controlled through stdin.

    foreign.py talk CONFIG.json     runs a realm; reads one JSON command and prints one result per line
    foreign.py captures             prints the test vectors in vectors/federation/captures.json
    foreign.py read                 decodes one envelope per line
"""

import asyncio
import json
import ssl
import sys
import time

import captures
import mx


class Realm:
    """A realm with one mailbox per profile."""

    def __init__(self, config):
        self.name = config["realm"]
        self.config = config
        self.replies = {}
        self.inbound = asyncio.Queue()
        self.served = {}
        self.errors = []
        self.nats = None
        self.count = 0

    async def connect(self):
        import nats

        context = ssl.create_default_context(cafile=self.config["ca"])
        self.nats = await nats.connect(
            self.config["url"], user=self.config["user"], password=self.config["password"],
            tls=context, allow_reconnect=False, error_cb=self.on_error,
        )  # fmt: skip
        for profile in (mx.MATRIX3, mx.MXENV1):
            await self.nats.subscribe(mx.mailbox(self.name, profile), cb=self.handler_for(profile))
        # nats-py writes a flush's PING ahead of its buffered commands, so only a second one follows them.
        await self.nats.flush(10)
        await self.nats.flush(10)

    async def on_error(self, error):
        self.errors.append(str(error))

    def next_id(self, prefix):
        self.count += 1
        return f"{prefix}-{self.name}-{self.count}"

    def handler_for(self, profile):
        async def on_message(message):
            try:
                envelope = mx.read(message.data)
            except mx.DecodeError as error:
                self.inbound.put_nowait({"refused": str(error)})
                return
            if envelope["kind"] in ("Result", "Nack"):
                queue = self.replies.setdefault(envelope.get("correlationId"), asyncio.Queue())
                queue.put_nowait(envelope)
            elif envelope["kind"] == "Evt" or envelope["toPath"] not in self.served:
                self.inbound.put_nowait(envelope)
            else:
                await self.reply(profile, envelope, self.served[envelope["toPath"]])

        return on_message

    async def reply(self, profile, request, behaviour):
        """Replies using the profile and mailbox kind of the request."""
        if request.get("replyRealm", request["fromRealm"]) != request["fromRealm"]:
            return  # Never relay a reply to a third realm.
        envelope = {
            "profile": request["profile"], "kind": "Result", "toRealm": request["fromRealm"],
            "correlationId": request.get("correlationId", request.get("msgId")), "fromRealm": self.name,
            "timestamp": now(),
        }  # fmt: skip
        if behaviour == "echo":
            envelope["body"] = request.get("body", "null")
        else:
            envelope["kind"], envelope["error"] = "Nack", behaviour
        if envelope["profile"] == mx.MXENV1:
            envelope["toPath"] = request.get("replyPath", request.get("fromPath"))
            envelope["fromPath"], envelope["msgId"] = request["toPath"], self.next_id("m")
            if envelope["toPath"] is None:
                return  # The request has no reply path.
        await self.nats.publish(mx.mailbox(request["fromRealm"], profile), mx.write(envelope))

    async def send(self, command):
        """Sends an envelope, with defaults for missing fields, and returns its IDs."""
        envelope = dict(command["say"])
        if "uri" in command:
            envelope["toRealm"], envelope["toPath"] = mx.path_of(command["uri"])
        envelope.setdefault("kind", "Cmd")
        envelope.setdefault("fromRealm", self.name)
        envelope.setdefault("msgId", self.next_id("m"))
        envelope.setdefault("correlationId", self.next_id("c"))
        if envelope["kind"] != "Evt":
            envelope.setdefault("replyRealm", self.name)
            envelope.setdefault("replyPath", "desk.accepts.reply")
        to = command.get("mailboxOf", envelope["toRealm"])
        await self.nats.publish(mx.mailbox(to, envelope["profile"]), mx.write(envelope))
        await self.nats.flush(10)
        return {"correlationId": envelope["correlationId"], "msgId": envelope["msgId"]}

    async def execute(self, command):
        verb = command["do"]
        if verb == "send":
            return await self.send(command)
        if verb == "await_reply":
            queue = self.replies.setdefault(command["correlationId"], asyncio.Queue())
            return await queue.get()
        if verb == "count_replies":  # Counts the unread replies by correlation ID.
            return {key: queue.qsize() for key, queue in self.replies.items() if queue.qsize()}
        if verb == "inbound":
            return await self.inbound.get()
        if verb == "serve":
            self.served[command["path"]] = command["how"]
            return {}
        if verb == "publish":  # Publishes raw data to any topic.
            await self.nats.publish(command["topic"], command["data"].encode())
            return await self.take_errors()
        if verb == "listen":
            await self.nats.subscribe(command["topic"])
            return await self.take_errors()
        raise ValueError(f"unknown command {verb}")

    async def take_errors(self):
        """Returns and clears the errors that the server sent for earlier operations."""
        await self.nats.flush(10)
        # nats-py reports errors from a task, which has run by the time a second flush completes.
        await self.nats.flush(10)
        errors, self.errors = self.errors, []
        return {"refused": errors}


def now():
    return int(time.time() * 1000)


async def run_realm(config):
    realm = Realm(config)
    await realm.connect()
    print(json.dumps({"ready": realm.name}), flush=True)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        result = await realm.execute(json.loads(line))
        print(json.dumps(result), flush=True)
    await realm.nats.close()


def read_lines():
    for line in sys.stdin:
        try:
            envelope = mx.read(json.loads(line).encode("utf-8", "surrogatepass"))
        except mx.DecodeError as error:
            envelope = {"refused": str(error)}
        print(json.dumps(envelope), flush=True)


def main():
    verb, *rest = sys.argv[1:]
    if verb == "talk":
        with open(rest[0], encoding="utf-8") as file:
            config = json.load(file)
        asyncio.run(run_realm(config))
    elif verb == "captures":
        sys.stdout.reconfigure(encoding="utf-8", newline="\n")
        print(captures.to_json())
    elif verb == "read":
        read_lines()
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
