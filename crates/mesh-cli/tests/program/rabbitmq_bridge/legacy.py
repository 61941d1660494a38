"""Plain pika clients that know nothing about the mesh. The arguments name a function and its own."""

import itertools
import json
import os
import signal
import sys
import time
import uuid
from pathlib import Path

import pika

# How many orders a shop may be ahead of its consumers. The bridge prefetches 16.
MAX_LEAD = 200

stopping = False


def stop_on_sigterm():
    signal.signal(signal.SIGTERM, lambda *_: globals().update(stopping=True))


def connect():
    channel = pika.BlockingConnection(pika.URLParameters(os.environ["RABBITMQ_URL"])).channel()
    channel.confirm_delivery()
    channel.basic_qos(prefetch_count=1)
    return channel


def keep_running(work):
    """Runs `work` with a channel until SIGTERM, and again after each lost connection."""
    stop_on_sigterm()
    while not stopping:
        try:
            channel = connect()
            work(channel)
            channel.connection.close()
        except (pika.exceptions.AMQPError, OSError):
            time.sleep(0.1)


def consume(queue, handle):
    def work(channel):
        for method, properties, body in channel.consume(queue, inactivity_timeout=0.1):
            if method:
                handle(channel, method, properties, json.loads(body))
                channel.basic_ack(method.delivery_tag)
            if stopping:
                return

    keep_running(work)


def consumer(queue):
    consume(queue, lambda _, method, __, order: print(method.routing_key, order["customer"], order["id"]))


def has_arrived(customer, number):
    """Tells whether `ledger` and some version of `stock` have printed an order."""
    line = f" {customer} {number}\n"
    return all(any(line in file.read_text() for file in Path().glob(name)) for name in ["ledger", "*stock"])


def pause_after(customer, number):
    """Separates a shop's orders, and lets consumers that have fallen behind catch up.

    On a busy machine, a debug build forwards fewer messages than the shops send. The backlog would then
    grow without limit, and no queue would ever be empty.
    """
    time.sleep(0.03)
    if number >= MAX_LEAD and not has_arrived(customer, number - MAX_LEAD):
        while not (stopping or has_arrived(customer, number)):
            time.sleep(0.1)


def shop(customer):
    """Places and cancels orders. Only the former have a message ID."""
    sent = 0

    def work(channel):
        nonlocal sent
        while not stopping:
            key, message_id = ("order.cancelled", None) if sent % 2 else ("order.placed", f"m{sent}")
            properties = pika.BasicProperties(message_id=message_id, delivery_mode=2)
            channel.basic_publish("orders", key, json.dumps({"customer": customer, "id": sent}), properties)
            print(key, customer, sent)
            pause_after(customer, sent)
            sent += 1

    keep_running(work)


def serve(queue, answer):
    def reply(channel, _, properties, request):
        channel.basic_publish("", properties.reply_to, json.dumps(answer(request)))

    consume(queue, reply)


def call(queue, request):
    channel = connect()
    with channel.connection:
        replies = channel.queue_declare(str(uuid.uuid4()), exclusive=True).method.queue
        channel.basic_publish("", queue, json.dumps(request), pika.BasicProperties(reply_to=replies))
        return json.loads(next(channel.consume(replies, auto_ack=True))[2])


def prices():
    serve("q.prices", lambda request: {"server": "old", **request})


def checkout():
    for number in itertools.count():
        reply = call("q.prices", {"id": number})
        print(reply["server"] if reply.get("id") == number else "wrong")
        time.sleep(0.05)


def remote():
    """Reads lines with the name and the arguments of a function below, or of a channel's method.

    In both directions, `{"$bytes": [1, 2]}` stands for bytes.
    """
    channel = None

    def publish(exchange, key, body, properties=None):
        channel.basic_publish(exchange, key, body, pika.BasicProperties(**(properties or {})))

    def receive(queue, outcome="ack"):
        method, properties, body = next(channel.consume(queue, inactivity_timeout=120))
        channel.cancel()
        if outcome == "ack":
            channel.basic_ack(method.delivery_tag)
        else:
            channel.basic_reject(method.delivery_tag, requeue=False)
        return describe(properties, body)

    def get(queue):
        return describe(*channel.basic_get(queue, auto_ack=True)[1:])

    def describe(properties, body):
        return {"body": body.decode("latin-1"), "properties": vars(properties)}

    def encode(value):
        return {"$bytes": list(value)} if isinstance(value, bytes) else str(value)

    def depth(queue):
        return channel.queue_declare(queue, passive=True).method.message_count

    def is_routed(queue):
        """Tells whether a queue exists. Unlike a declaration, this does not keep it from expiring."""
        try:
            channel.basic_publish("", queue, "", mandatory=True)
        except pika.exceptions.UnroutableError:
            return False
        except pika.exceptions.NackError:
            pass  # The queue is being deleted.
        return True

    def declare(queue, arguments, exchange=None, key=None):
        channel.queue_declare(queue, durable=True, arguments=arguments)
        if exchange:
            channel.exchange_declare(exchange, "topic", durable=True)
            channel.queue_bind(queue, exchange, key)

    def return_all(queue):
        """Does what a consumer with a large prefetch does when it stops."""
        other = connect()
        other.basic_qos(prefetch_count=1000)
        list(itertools.islice(other.consume(queue), depth(queue)))
        other.connection.close()

    def reconnect():
        nonlocal channel
        channel = connect()

    functions = dict(locals())
    reconnect()
    for line in sys.stdin:
        name, *arguments = json.loads(line, object_hook=lambda it: bytes(it["$bytes"]) if "$bytes" in it else it)
        print(json.dumps((functions.get(name) or getattr(channel, name))(*arguments), default=encode))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
