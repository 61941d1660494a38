"""A conformance driver on pika, into which wrong_drivers.py inserts faults.

It implements only the rules that those faults break, and passes only their cases.
"""

import contextlib
import hashlib
import json
import os
import signal
import ssl
import sys
import threading
import time
import uuid
from datetime import datetime, timezone

import pika

JSON_CONTENT = {"content-type": "application/json"}
PUBLISH_SECONDS = 5


class Unconfirmed(Exception):
    """A publish has timed out."""


@contextlib.contextmanager
def publish_timeout():
    """Interrupts pika, which would wait for a confirmation without a limit."""

    def expire(*_):
        raise Unconfirmed

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(PUBLISH_SECONDS)
    try:
        yield
    finally:
        signal.alarm(0)


def write(kind, /, **fields):
    print(json.dumps({"type": kind} | fields), flush=True)


def uuid7():
    return str(uuid.UUID(uuid.uuid4().hex[:12] + "7" + uuid.uuid4().hex[13:]))


def is_json(body):
    with contextlib.suppress(ValueError):
        json.loads(body)
        return True
    return False


def sender(properties):
    """Returns the user that the broker vouches for."""
    return None if "x-death" in (properties.headers or {}) else properties.user_id


class Driver:
    """Has a method for each command after `connect`, which prints the reply. They all run on pika's thread."""

    def __init__(self):
        self.connection, self.handled = None, set()

    def connect(self):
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

    def poll(self):
        """Runs the consumers briefly. After a lost connection, it reconnects but does not resubscribe."""
        try:
            if self.connection.is_closed:
                self.connect()
            self.connection.sleep(0.01)
        except (pika.exceptions.AMQPConnectionError, ssl.SSLError):
            time.sleep(0.1)

    def send(self, exchange, key, body, headers=JSON_CONTENT, **fields):
        properties = pika.BasicProperties("application/json", headers=headers, user_id=self.user, **fields)
        self.channel.basic_publish(exchange, key, body, properties)

    def publish(self, command):
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds")[:-6] + "Z"
        headers = {"x-event-id": command["id"], "x-source": "sample", "x-node": self.node, "x-time": now}
        message = ("mesh.events", f"sample.{command['event']}", command["body"], headers | JSON_CONTENT)
        with contextlib.suppress(Unconfirmed), publish_timeout():
            while True:
                message_id = f"{self.node}.sample.{uuid7()}"
                with contextlib.suppress(pika.exceptions.NackError):
                    self.send(*message, delivery_mode=2, message_id=message_id)
                    return write("ok")
                self.connection.sleep(0.1)
        write("error", kind="timed-out", message="the broker did not confirm the event")

    def subscribe(self, command):
        def receive(channel, delivery, properties, body):
            module, _, event = delivery.routing_key.partition(".")
            is_verified = sender(properties) == f"{self.node}.{module}"
            is_match = delivery.routing_key.rpartition(".")[0] + ".*" == command["pattern"]
            if not is_verified or not is_match or not is_json(body):
                return channel.basic_reject(delivery.delivery_tag, requeue=False)
            headers = properties.headers
            claims = {"id": headers["x-event-id"], "source": headers["x-source"], "node": headers["x-node"]}
            if (key := (module, event, claims["id"])) not in self.handled:
                write("event", pattern=command["pattern"], module=module, event=event, body=body.decode(), **claims)
                self.handled.add(key)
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
        driver.connect()
        write("ok")
        threading.Thread(target=read, daemon=True).start()
        while lines[:1] != [None]:
            driver.poll()
            if lines and lines[0]:
                command = json.loads(lines.pop(0))
                getattr(driver, command["type"])(command)
        driver.connection.close()


if __name__ == "__main__":
    main(["connection", "events", "tools"])
