"""A conformance driver on pika, into which wrong_drivers.py inserts faults.

It implements only the rules of protocol §7 that have cases of their own, and passes only those.
"""

import contextlib
import hashlib
import json
import os
import ssl
import sys
import threading
import uuid
from datetime import datetime, timezone

import pika

JSON_CONTENT = {"content-type": "application/json"}


def write(kind, /, **fields):
    print(json.dumps({"type": kind} | fields), flush=True)


def uuid7():
    return str(uuid.UUID(uuid.uuid4().hex[:12] + "7" + uuid.uuid4().hex[13:]))


def sender(properties):
    """Returns the user that the broker vouches for."""
    return None if "x-death" in (properties.headers or {}) else properties.user_id


class Driver:
    """Has one method per command, which prints the reply. They all run on pika's thread."""

    def connect(self, _):
        with open(os.environ["MESH_CREDENTIAL"], encoding="utf-8") as file:
            credential = json.load(file)

        class Pinned(ssl.SSLSocket):
            def do_handshake(self):
                super().do_handshake()
                if hashlib.sha256(self.getpeercert(True)).hexdigest() not in str(credential["fingerprint"]):
                    raise ssl.SSLError("the server's fingerprint is not in the credential")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.sslsocket_class = Pinned
        parameters = pika.URLParameters(credential["url"])
        parameters.ssl_options = pika.SSLOptions(context)
        self.node, self.user = credential["node"], parameters.credentials.username
        self.connection = pika.BlockingConnection(parameters)
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()
        write("ok")

    def send(self, exchange, key, body, headers=JSON_CONTENT, **fields):
        properties = pika.BasicProperties("application/json", headers=headers, user_id=self.user, **fields)
        self.channel.basic_publish(exchange, key, body, properties)

    def publish(self, command):
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds")[:-6] + "Z"
        headers = {"x-event-id": command["id"], "x-source": "sample", "x-node": self.node, "x-time": now}
        message = ("mesh.events", f"sample.{command['event']}", command["body"], headers | JSON_CONTENT)
        while True:
            message_id = f"{self.node}.sample.{uuid7()}"
            with contextlib.suppress(pika.exceptions.NackError):
                self.send(*message, delivery_mode=2, message_id=message_id)
                return write("ok")
            self.connection.sleep(0.1)

    def subscribe(self, command):
        def receive(channel, delivery, properties, body):
            module, _, event = delivery.routing_key.partition(".")
            is_verified = sender(properties) == f"{self.node}.{module}"
            is_match = delivery.routing_key.rpartition(".")[0] + ".*" == command["pattern"]
            if not is_verified or not is_match:
                return channel.basic_reject(delivery.delivery_tag, requeue=False)
            headers = properties.headers
            claims = {"id": headers["x-event-id"], "source": headers["x-source"], "node": headers["x-node"]}
            write("event", pattern=command["pattern"], module=module, event=event, body=body.decode(), **claims)
            channel.basic_ack(delivery.delivery_tag)

        self.channel.basic_consume(f"{self.node}.sample.events", receive)
        write("ok")

    def serve(self, command):
        queue = f"serve.sample.{command['tool']}"

        def respond(_, delivery, properties, body):
            if delivery.routing_key == queue and properties.reply_to == f"reply.{sender(properties)}":
                write("request", tool=command["tool"], body=body.decode())
                self.send("mesh.rpc", properties.reply_to, body, correlation_id=properties.correlation_id)

        self.channel.basic_consume(queue, respond, auto_ack=True)
        write("ok")

    def call(self, command):
        queue, call_id = f"reply.{self.user}", uuid.uuid4().hex
        key = "serve.{module}.{tool}".format(**command)
        expiration = str(command["timeoutMs"])
        self.send("mesh.rpc", key, command["body"], reply_to=queue, correlation_id=call_id, expiration=expiration)
        for _, reply, body in self.channel.consume(queue, auto_ack=True):
            if reply.correlation_id == call_id and sender(reply) == f"{self.node}.{command['module']}":
                return write("ok", body=body.decode())


def main(capabilities):
    write("hello", protocol=1, sdk="mesh-pika", capabilities=capabilities)
    driver, lines = Driver(), []

    def read():
        for line in sys.stdin:
            lines.append(line)
        lines.append(None)

    if sys.stdin.readline():
        driver.connect(None)
        threading.Thread(target=read, daemon=True).start()
        while lines[:1] != [None]:
            driver.connection.sleep(0.01)
            if lines and lines[0]:
                command = json.loads(lines.pop(0))
                getattr(driver, command["type"])(command)
        driver.connection.close()


if __name__ == "__main__":
    main(["connection", "events", "tools"])
