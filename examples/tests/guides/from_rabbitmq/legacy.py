"""A plain pika client that knows nothing about the mesh.

Each line of input is a JSON array: the name of a function below, and its arguments.
"""

import json
import sys

import pika

channel = pika.BlockingConnection(pika.URLParameters(sys.argv[1])).channel()
channel.confirm_delivery()
channel.basic_qos(prefetch_count=1)


def publish(exchange, key, body, properties=None):
    channel.basic_publish(exchange, key, body, pika.BasicProperties(**(properties or {})))


def publish_with_binary_id(exchange, key, body):
    publish(exchange, key, body, {"correlation_id": b"\xff\xfe", "message_id": b"\xff"})


def receive(queue, outcome="ack", arguments=None):
    method, properties, body = next(channel.consume(queue, arguments=arguments))
    channel.cancel()
    if outcome == "ack":
        channel.basic_ack(method.delivery_tag)
    else:
        channel.basic_reject(method.delivery_tag, requeue=False)
    return {"body": body.decode(), "properties": vars(properties)}


def subscribe(queue):
    channel.basic_consume(queue, lambda *_: None)


def depth(queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def declare(queue):
    channel.queue_declare(queue, durable=True)


def delete(queue):
    channel.queue_delete(queue)


for line in sys.stdin:
    name, *arguments = json.loads(line)
    print(json.dumps(globals()[name](*arguments), default=str), flush=True)
