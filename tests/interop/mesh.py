"""A client of docs/protocol.md on nats-py, into which wrong_drivers.py inserts faults.

It implements what the conformance suite tests, and is not an SDK for use in modules.
"""

import asyncio
import contextlib
import contextvars
import hashlib
import json
import logging
import os
import re
import ssl
import time
import tomllib
import uuid
from collections import defaultdict, namedtuple
from datetime import datetime, timezone
from urllib.parse import unquote, urlsplit

import nats

REQUIRED_HEADERS = ("x-event-id", "x-source", "x-node", "x-time", "content-type")
JSON_CONTENT = {"content-type": "application/json"}
NAME = re.compile(r"[A-Za-z0-9][\w-]{0,62}", re.ASCII)
EVENT_NAME = re.compile(rf"{NAME.pattern}(\.{NAME.pattern})*", re.ASCII)
MAX_BODY_BYTES = 921_600
PUBLISH_ATTEMPTS = 5
# In seconds.
STARTUP, ATTEMPT_TIMEOUT = 30, 1

log = logging.getLogger("mesh")
causation_id = contextvars.ContextVar("causation_id", default=None)

# `module` and `name` come from the subject, and `body` is JSON text.
Event = namedtuple("Event", "module name id source node body")


class Reject(Exception):
    """Raised by a handler to dead-letter an event without a retry."""


class Failure(Exception):
    """A tool failure."""

    def __init__(self, code, message):
        super().__init__(message)
        self.code = code


class Denied(Exception):
    """The broker has denied a subject."""


class Client(nats.NATS):
    async def _request_sub_callback(self, message):
        # Another module can redirect its events to this inbox (protocol §4).
        if message.subject.startswith("_INBOX.") and not message.reply.startswith("$JS.ACK."):
            await super()._request_sub_callback(message)


class Progress:
    """The state of one handler for one event ID: an entry of the deduplication store."""

    def __init__(self):
        self.lock = asyncio.Lock()
        self.handled = False
        self.reset(None)

    def reset(self, replay_id):
        self.replay_id, self.attempts, self.dead_reason = replay_id, 0, None

    def is_finished(self):
        return self.handled or self.dead_reason


class Broker:
    """The connection of the module whose manifest is in `MESH_MANIFEST`."""

    def __init__(self):
        with open(os.environ["MESH_MANIFEST"], "rb") as file:
            self.manifest = tomllib.load(file)
        delivery = self.manifest["delivery"]
        self.max_attempts = delivery["max_attempts"]
        self.initial_delay = seconds(delivery["initial_delay"])
        self.handler_timeout = seconds(delivery.get("handler_timeout", "300000ms"))
        self.ordered = delivery.get("ordered", False)
        self.consumes = self.manifest["consumes"]
        self.nats = Client()
        self.certificate = self.puller = self.startup_end = self.pin = None
        self.key_pointer, self.key_locks = None, defaultdict(asyncio.Lock)
        self.denials, self.grants = {}, {}
        self.handlers, self.store, self.deliveries = {}, {}, set()
        self.handlers_changed = asyncio.Condition()
        self.started = self.closing = False

    async def connect(self):
        """Connects with the file in `MESH_CREDENTIAL` (protocol §5)."""
        with open(os.environ["MESH_CREDENTIAL"], encoding="utf-8") as file:
            credential = json.load(file)
        url, pins = urlsplit(credential["url"]), credential["fingerprint"]
        if url.scheme not in ("tls", "nats") or credential.get("kind", "module") != "module":
            raise ValueError("the credential is not for a module on NATS")
        self.node, self.module = credential["node"], credential["module"]
        self.consumer = credential.get("consumer", f"{self.node}_{self.module}")

        # nats-py calls this just before every login.
        def password():
            self.check_pin([pins] if isinstance(pins, str) else pins)
            return unquote(url.password)

        await self.nats.connect(
            "tls://" + url.netloc.rpartition("@")[2],
            user=unquote(url.username),
            password=password,
            tls=self.tls_context(),
            inbox_prefix=f"_INBOX.{self.module}.{self.node}.ack",
            connect_timeout=10,
            max_reconnect_attempts=-1,
            reconnect_time_wait=0.1,
            error_cb=self.on_error,
        )
        self.started = True

    def tls_context(self):
        """Returns a context that records the server's certificate for `check_pin`."""

        class Recorder(ssl.SSLObject):
            def do_handshake(tls):
                super().do_handshake()
                self.certificate = tls.getpeercert(binary_form=True)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.sslobject_class = Recorder
        return context

    def check_pin(self, pins):
        certificate, self.certificate = self.certificate, None
        actual = hashlib.sha256(certificate).hexdigest()
        if actual not in (pin.lower().removeprefix("sha256:").replace(":", "") for pin in pins):
            raise ssl.SSLError(f"the server's fingerprint {actual} is not in the credential")

    async def on_error(self, error):
        self.certificate = None
        if not self.started:
            raise error  # Otherwise nats-py would retry the first connection forever.
        if denial := re.search(r'violation for publish to "(.+)"', str(error)):
            self.denials[denial[1]].set_result(None)
        log.warning("%r", error)

    async def unless_denied(self, subject, operation):
        """Awaits an operation that publishes to `subject`. A denied publish has no reply."""
        denial = self.denials[subject.lower()] = asyncio.Future()
        task = asyncio.ensure_future(operation)
        await asyncio.wait([task, denial], return_when=asyncio.FIRST_COMPLETED)
        if task.cancel():
            raise Denied(subject)
        return task.result()

    async def publish(self, event, body, event_id=None):
        """Publishes JSON text, and returns once the broker has stored it (protocol §3)."""
        if not EVENT_NAME.fullmatch(event):
            raise ValueError(f"invalid event name {event!r}")
        if event_id and not event_id.isprintable():
            raise ValueError(f"invalid event ID {event_id!r}")
        if len(body.encode()) > MAX_BODY_BYTES:
            raise ValueError(f"the body exceeds {MAX_BODY_BYTES} bytes")
        json.loads(body)  # Raises an error unless the body is JSON.
        await self.append(f"mesh.events.{self.module}.{event}", body, self.headers(event_id))

    def headers(self, event_id):
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
        values = (event_id or uuid7(), self.module, self.node, now[:-6] + "Z", "application/json")
        cause = {"x-causation-id": causation_id.get()} if causation_id.get() else {}
        return dict(zip(REQUIRED_HEADERS, values)) | cause

    async def append(self, subject, body, headers):
        message_id = f"{self.node}.{self.module}.{uuid7()}"
        for attempt in range(PUBLISH_ATTEMPTS):
            headers = headers | {"Nats-Msg-Id": message_id}
            request = self.nats.request(subject, body.encode(), ATTEMPT_TIMEOUT, headers=headers)
            with contextlib.suppress(TimeoutError):
                confirmation = json.loads((await self.unless_denied(subject, request)).data)
                if "error" in confirmation or (confirmation.get("duplicate") and attempt == 0):
                    raise nats.errors.Error(f"the broker did not store the message: {confirmation}")
                return
        raise nats.errors.TimeoutError

    async def subscribe(self, handlers, key_pointer=None):
        """Adds the handlers of several patterns together, so that each receives the backlog."""
        async with self.handlers_changed:
            if taken := handlers.keys() & self.handlers.keys():
                raise ValueError(f"{taken.pop()} already has a handler")
            if not all(any(covers(entry, new) for entry in self.consumes) for new in handlers):
                raise ValueError("the manifest does not cover the pattern")
            self.handlers |= handlers
            self.key_pointer = key_pointer
            self.handlers_changed.notify_all()
            if self.puller is None:
                info = await self.nats.request(f"mesh.info.{self.consumer}", timeout=10)
                self.ack_wait = json.loads(info.data)["config"]["ack_wait"] / 10**9
                address = f"mesh.deliver.EVENTS.{self.consumer}.{uuid.uuid4().hex}"
                self.startup_end = asyncio.get_running_loop().time() + STARTUP
                self.puller = asyncio.create_task(self.pull(await self.nats.subscribe(address)))

    async def close(self):
        """Waits for the running handlers, sends their acknowledgements and disconnects."""
        async with self.handlers_changed:
            self.closing = True
            self.handlers_changed.notify_all()
        if self.puller:
            self.puller.cancel()
        await asyncio.gather(*self.deliveries, return_exceptions=True)
        await self.flush()
        await self.nats.close()

    async def flush(self):
        for _ in range(2):  # nats-py sends the first PING ahead of what it has buffered.
            await self.nats.flush()

    async def pull(self, subscription):
        """Pulls one event at a time (protocol §4)."""
        subject = f"$JS.API.CONSUMER.MSG.NEXT.EVENTS.{self.consumer}"
        while not self.closing:
            request = {"batch": 1, "expires": 10**9}
            if self.ordered:
                request |= {"group": "ordered", "id": self.pin}
            await self.nats.publish(subject, json.dumps(request).encode(), subscription.subject)
            message = await subscription.next_msg(None)
            if message.reply.startswith("$JS.ACK."):
                self.pin = (message.headers or {}).get("Nats-Pin-Id")
                self.receive(message)

    def receive(self, message):
        # Any other delivery is forged (protocol §4).
        if (message.metadata.stream, message.metadata.consumer) == ("EVENTS", self.consumer):
            task = asyncio.create_task(self.deliver(message))
            reporter = asyncio.create_task(report_progress(message, self.ack_wait))
            self.deliveries.add(task)
            task.add_done_callback(self.deliveries.discard)
            task.add_done_callback(lambda _: reporter.cancel())

    async def deliver(self, message):
        """Runs the handlers for a delivery, and then settles it."""
        try:
            headers = lowercase(message.headers or {})
            event = self.decode(message, headers)
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            return await self.dead_letter(message, f"undecodable: {error!r}")
        handlers = await self.wait_for_handlers(f"{event.module}.{event.name}")
        if handlers is None:
            return await message.nak()
        causation_id.set(event.id)
        runs = (handlers or {None: no_handler}).items()
        replay_id = headers.get("x-replay-id")
        if self.key_pointer:
            # The lock is fair, and the retries stay in this process.
            async with self.key_locks[json.loads(event.body)[self.key_pointer[1:]]]:
                for run in runs:
                    while not (await self.run(*run, event, replay_id)).is_finished():
                        await asyncio.sleep(self.initial_delay)
        results = [await self.run(*run, event, replay_id) for run in runs]
        failed = [result for result in results if not result.handled]
        if attempts := [result.attempts for result in failed if not result.dead_reason]:
            await message.nak(self.initial_delay * 2 ** (max(attempts) - 1))
        elif failed:
            await self.dead_letter(message, failed[0].dead_reason)
        else:
            await message.ack()

    def decode(self, message, headers):
        subject = re.fullmatch(r"mesh\.(?:events|replay\.[^.]+)\.([^.]+)\.(.+)", message.subject)
        body = message.data.decode()
        value = json.loads(body)
        if media_type(headers) == "application/vnd.mesh.event+json":
            fields = (value[field] for field in ("id", "source", "node", "time", "contentType"))
            headers, body = dict(zip(REQUIRED_HEADERS, fields)), json.dumps(value["data"])
        event_id, source, node, timestamp, _ = values = [headers[h] for h in REQUIRED_HEADERS]
        if not all(isinstance(text, str) for text in values) or not event_id:
            raise ValueError("invalid required header")
        if media_type(headers) != "application/json":
            raise ValueError("unsupported content type")
        datetime.fromisoformat(timestamp.upper())
        return Event(subject[1], subject[2], event_id, source, node, body)

    async def wait_for_handlers(self, name):
        """Returns the matching handlers, or `None` if the module closes before it has added them."""

        def matching():
            return {key: handler for key, handler in self.handlers.items() if matches(key, name)}

        def is_complete():
            entries = (entry for entry in self.consumes if matches(entry, name))
            return matching() or not any(entries)

        async with self.handlers_changed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self.startup_end):
                    await self.handlers_changed.wait_for(lambda: is_complete() or self.closing)
        return None if self.closing and not is_complete() else matching()

    async def run(self, pattern, handler, event, replay_id):
        """Runs a handler unless it has finished with the event, and returns its `Progress`."""
        progress = self.store.setdefault((pattern, event.module, event.name, event.id), Progress())
        async with progress.lock:
            if progress.replay_id != replay_id:
                progress.reset(replay_id)
            if not progress.is_finished():
                try:
                    await asyncio.wait_for(handler(event), self.handler_timeout)
                    progress.handled = True
                except Reject as error:
                    progress.dead_reason = f"rejected: {error}"
                except Exception as error:
                    log.warning("the handler for event %r failed", event.id, exc_info=error)
                    progress.attempts += 1
                    if progress.attempts >= self.max_attempts:
                        progress.dead_reason = f"max-attempts: {error!r}"
        return progress

    async def dead_letter(self, message, reason):
        """Stores a failure record, and only then acknowledges the event (protocol §2)."""
        record = {
            "sequence": message.metadata.sequence.stream,
            "deliveries": message.metadata.num_delivered,
            "reason": reason.encode(errors="replace")[:512].decode(errors="ignore"),
        }
        while True:
            try:
                await self.append(f"mesh.failed.{self.consumer}", json.dumps(record), {})
                return await message.ack()
            except nats.errors.Error as error:
                log.warning("cannot store a failure record: %r", error)
                if self.closing:
                    return await message.nak()
                await asyncio.sleep(0.1)

    async def serve(self, tool, handler, caller="[^.]+"):
        """Replies to requests with `handler(body)` (protocol §6)."""

        async def respond(request):
            inbox = rf"_INBOX\.{caller}\.[^.]+\.{self.module}\.[^.]+"
            if not re.fullmatch(inbox, request.reply):
                return
            headers = dict(JSON_CONTENT)
            try:
                body = run_tool(handler, request)
            except Failure as failure:
                headers["Nats-Service-Error"] = " ".join(str(failure).split())
                headers["Nats-Service-Error-Code"] = failure.code
                body = json.dumps({"error": {"code": failure.code, "message": str(failure)}})
            await self.nats.publish(request.reply, body.encode(), headers=headers)

        await self.nats.subscribe(f"mesh.tools.{self.module}.{tool}", "serve", respond)
        await self.flush()

    async def call(self, module, tool, body, timeout_ms):
        """Returns a tool's output (protocol §6)."""
        if not NAME.fullmatch(module) or not NAME.fullmatch(tool):
            raise ValueError("invalid module or tool name")
        subject = f"mesh.tools.{module}.{tool}"
        address = f"_INBOX.{self.module}.{self.node}.{module}.{os.urandom(16).hex()}"
        inbox = await self.nats.subscribe(address)
        headers = JSON_CONTENT | {"x-timeout-ms": str(timeout_ms)}

        async def exchange():
            await self.nats.publish(subject, body.encode(), address, headers)
            async with asyncio.timeout(timeout_ms / 1000):
                while (reply := await inbox.next_msg(None)).reply.startswith("$JS.ACK."):
                    pass  # Another module has redirected an event to this inbox (protocol §4).
            return reply

        reply = await self.unless_denied(subject, exchange())
        await inbox.unsubscribe()
        if not reply.data and reply.headers.get("Status") == "503":
            raise nats.errors.NoRespondersError
        if "Nats-Service-Error-Code" in (reply.headers or {}):
            error = json.loads(reply.data)["error"]
            raise Failure(error["code"], error["message"])
        return reply.data.decode()

    async def provide(self, on_grant, on_withdraw):
        """Serves the provisioning tools (protocol §6)."""
        fields = {entry["name"]: set(entry["credential"]) for entry in self.manifest["provides"]}

        def parse(body):
            request = json.loads(body)
            provision, consumer = request["provision"], request["consumer"]
            if provision not in fields:
                raise Failure("MESH.NOT_PROVIDED", f"this module does not provide {provision}")
            return request, (provision, consumer["node"], consumer["module"])

        def grant(body):
            request, key = parse(body)
            credential = self.grants.get(key) or on_grant(request)
            if credential.keys() != fields[request["provision"]]:
                raise Failure("MESH.BAD_CREDENTIAL", "the fields differ from the manifest")
            self.grants[key] = credential
            return json.dumps({"credential": credential})

        def withdraw(body):
            request, key = parse(body)
            self.grants.pop(key, None)
            on_withdraw(request)
            return "{}"

        await self.serve("provision_grant", grant, "controller")
        await self.serve("provision_withdraw", withdraw, "controller")

    def read_grant(self, provision):
        with open(f"{os.environ['MESH_PROVISIONS']}/{provision}.json", encoding="utf-8") as file:
            grant = json.load(file)
        if grant["provision"] != provision:
            raise ValueError("the grant is for another provision")
        if grant["consumer"]["node"] != self.node:
            raise ValueError("the grant is for another node")
        if grant["consumer"]["module"] != self.module:
            raise ValueError("the grant is for another module")
        return grant["credential"]


def run_tool(handler, request):
    if (request.headers or {}).get("x-timeout-ms") == "0":
        raise Failure("MESH.TIMED_OUT", "no time is left")
    try:
        json.loads(request.data)
    except ValueError as error:
        raise Failure("MESH.BAD_REQUEST", "the input is not JSON") from error
    try:
        return handler(request.data.decode())
    except Failure:
        raise
    except Exception as error:
        raise Failure("MESH.HANDLER_PANICKED", "the handler crashed") from error


async def no_handler(event):
    raise LookupError(f"no handler matches {event.module}.{event.name}")


async def report_progress(message, ack_wait):
    while True:
        await asyncio.sleep(ack_wait / 3)
        await message.in_progress()


def lowercase(headers):
    result = {}
    for name, value in headers.items():
        if result.setdefault(name.lower(), value) != value and name.lower() in REQUIRED_HEADERS:
            raise ValueError(f"{name} has two values")
    return result


def seconds(duration):
    return int(duration.removesuffix("ms")) / 1000


def matches(pattern, name):
    if pattern.endswith(".#"):
        return matches(pattern[:-2], name) or matches(pattern[:-1] + ">", name)
    wildcards = {"*": "[^.]+", ">": ".+", "#": ".+"}
    tokens = (wildcards.get(token) or re.escape(token) for token in pattern.split("."))
    return re.fullmatch(r"\.".join(tokens), name)


def covers(outer, inner):
    """Returns whether `outer` matches every event that `inner` matches."""
    return matches(outer, inner) and (outer[-1] in ">#" or inner[-1] not in ">#")


def media_type(headers):
    return headers["content-type"].partition(";")[0].strip().lower()


def uuid7():
    """Returns a UUIDv7: a UUIDv4 with the time in its first 48 bits and a new version digit."""
    milliseconds = f"{time.time_ns() // 1_000_000:012x}"
    return str(uuid.UUID(milliseconds + "7" + uuid.uuid4().hex[13:]))
