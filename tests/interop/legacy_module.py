"""A module that knows only the legacy AMQP protocol, and shares no code with the Rust crates.

Usage: legacy_module.py CREDENTIAL

It serves the tool `double`. For each `shop.order.placed` event, it calls `shop.price` and emits
`invoice.sent`. It prints `ready` once its queues are bound, and never sets `user_id`.

The protocol gives no routing key for a call, so this module uses the name of the tool's queue.
"""

import hashlib
import json
import re
import ssl
import sys
import uuid
from datetime import datetime, timezone

import pika

REQUIRED_HEADERS = {"x-event-id", "x-source", "x-node", "x-time", "content-type"}


def connect(credential):
    class PinnedSocket(ssl.SSLSocket):
        def do_handshake(self, *args):
            super().do_handshake(*args)
            actual = hashlib.sha256(self.getpeercert(binary_form=True)).hexdigest()
            if actual != credential["fingerprint"].lower().removeprefix("sha256:").replace(":", ""):
                raise ssl.SSLError(f"certificate {actual} is not pinned")

    # The pin replaces the certificate authority and the host name check.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.sslsocket_class = PinnedSocket
    parameters = pika.URLParameters(credential["url"])
    parameters.ssl_options = pika.SSLOptions(context)
    return pika.BlockingConnection(parameters).channel()


def matches(pattern, key):
    words = {"*": r"\.[^.]+", "#": r"(\.[^.]+)*"}
    expression = "".join(words.get(word, re.escape("." + word)) for word in pattern.split("."))
    return re.fullmatch(expression, "." + key)


class Module:
    def __init__(self, credential):
        self.credential = credential
        self.node, self.name = credential["node"], credential["module"]
        self.channel = connect(credential)
        self.channel.confirm_delivery()

    def emit(self, event, body):
        headers = {
            "x-event-id": str(uuid.uuid4()),
            "x-source": self.name,
            "x-node": self.node,
            "x-time": datetime.now(timezone.utc).isoformat(),
            "content-type": "application/json",
            "x-causation-id": None,
            "x-schema": 2,
            "x-unknown": [b"\xff", datetime.now(timezone.utc)],
        }
        properties = pika.BasicProperties(headers=headers, delivery_mode=2)
        self.channel.basic_publish("mesh.events", f"{self.name}.{event}", json.dumps(body), properties)

    def subscribe(self, handlers):
        queue, handled = f"{self.node}.{self.name}.events", set()
        self.channel.queue_declare(queue, durable=True)
        for pattern in handlers:
            self.channel.queue_bind(queue, "mesh.events", pattern)

        def receive(channel, method, properties, body):
            assert REQUIRED_HEADERS <= properties.headers.keys(), properties.headers
            if properties.headers["x-event-id"] not in handled:
                for pattern, handler in handlers.items():
                    if matches(pattern, method.routing_key):
                        handler(json.loads(body))
                handled.add(properties.headers["x-event-id"])
            channel.basic_ack(method.delivery_tag)

        self.channel.basic_consume(queue, receive)

    def serve(self, tool, handler):
        queue = f"serve.{self.name}.{tool}"
        self.channel.queue_declare(queue, durable=True)
        self.channel.queue_bind(queue, "mesh.rpc", queue)

        def receive(channel, method, properties, body):
            reply = pika.BasicProperties(correlation_id=properties.correlation_id)
            output = json.dumps(handler(json.loads(body)))
            channel.basic_publish("mesh.rpc", properties.reply_to, output, reply)
            channel.basic_ack(method.delivery_tag)

        self.channel.basic_consume(queue, receive)

    def call(self, key, body):
        # A handler cannot wait on the connection that is running it.
        channel = connect(self.credential)
        with channel.connection:
            queue = channel.queue_declare("", exclusive=True).method.queue
            channel.queue_bind(queue, "mesh.rpc", queue)
            properties = pika.BasicProperties(reply_to=queue)
            channel.basic_publish("mesh.rpc", f"serve.{key}", json.dumps(body), properties)
            _, _, reply = next(channel.consume(queue, auto_ack=True, inactivity_timeout=60))
            return json.loads(reply)


def main():
    with open(sys.argv[1], encoding="utf-8") as file:
        module = Module(json.load(file))

    def invoice(order):
        module.emit("invoice.sent", {"order": order, "price": module.call("shop.price", order)})

    module.subscribe({"shop.order.placed": invoice})
    module.serve("double", lambda number: 2 * number)
    print("ready", flush=True)
    module.channel.start_consuming()


if __name__ == "__main__":
    main()
