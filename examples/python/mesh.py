"""The `connection` and `events` capabilities of docs/protocol.md, on nats-py."""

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
import uuid
from collections import OrderedDict, namedtuple
from datetime import datetime, timezone
from statistics import fmean
from urllib.parse import unquote, urlsplit

import nats

REQUIRED_HEADERS = ("x-event-id", "x-source", "x-node", "x-time", "content-type")
EVENT_NAME = re.compile(r"[A-Za-z0-9][\w-]{0,62}(\.[A-Za-z0-9][\w-]{0,62})*", re.ASCII)
MAX_BODY_BYTES = 921_600
MAX_STORE_ENTRIES = 100_000
CONCURRENCY = 16
# In seconds.
ACK_WAIT, STARTUP, PUBLISH_TIMEOUT, HANDLER_TIMEOUT, MAX_DELAY = 30, 30, 5, 300, 120
PULL_EXPIRY = 1

log = logging.getLogger("mesh")
causation_id = contextvars.ContextVar("causation_id", default=None)

# `module` and `name` come from the subject, and `body` is JSON text.
Event = namedtuple("Event", "module name id source node body")


class Reject(Exception):
    """Raised by a handler to dead-letter an event without a retry."""


class Client(nats.NATS):
    """nats-py stops reading after a malformed header block or reply address, which a peer can send."""

    async def _process_headers(self, headers):
        with contextlib.suppress(IndexError, ValueError):
            return await super()._process_headers(headers)

    def _build_message(self, *fields):
        with contextlib.suppress(UnicodeDecodeError):
            return super()._build_message(*fields)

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


class Broker:
    """A module's connection. The arguments come from the manifest, which must not be `ordered`."""

    def __init__(self, max_attempts=10, initial_delay=1.0, consumes=()):
        self.max_attempts, self.initial_delay = max_attempts, initial_delay
        self.nats = Client()
        self.consumes, self.retries_due = consumes, []
        self.certificate = self.puller = self.startup_end = None
        self.free_handlers = asyncio.Semaphore(CONCURRENCY)
        self.handlers, self.store, self.deliveries = {}, OrderedDict(), set()
        self.handlers_changed = asyncio.Condition()
        self.started = self.closing = False

    async def connect(self, path=None):
        """Connects with a credential file, by default `MESH_CREDENTIAL` (protocol §5)."""
        with open(path or os.environ["MESH_CREDENTIAL"], encoding="utf-8") as file:
            credential = json.load(file)
        url, pins = urlsplit(credential["url"]), credential["fingerprint"]
        if url.scheme not in ("tls", "nats") or credential.get("kind", "module") != "module":
            raise ValueError("the credential is not for a module on NATS")
        self.node, self.module = self.identity(credential)
        self.consumer = credential.get("consumer", f"{self.node}_{self.module}")

        # nats-py calls this just before every login, even if the server did not offer TLS.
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
            error_cb=self.on_error,
        )
        self.started = True

    def identity(self, credential):
        for field, variable in (("node", "MESH_NODE"), ("module", "MESH_MODULE")):
            if os.environ.get(variable, credential[field]) != credential[field]:
                log.warning("overriding %s, which differs from the credential", variable)
                os.environ[variable] = credential[field]
        return credential["node"], credential["module"]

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
        if certificate is None:
            raise ssl.SSLError("the server does not use TLS")
        actual = hashlib.sha256(certificate).hexdigest()
        if actual not in (pin.lower().removeprefix("sha256:").replace(":", "") for pin in pins):
            raise ssl.SSLError(f"the server's fingerprint {actual} is not in the credential")

    async def on_error(self, error):
        self.certificate = None
        if not self.started:
            raise error  # Otherwise nats-py would retry the first connection forever.
        log.warning("%r", error)

    async def publish(self, event, body, event_id=None):
        """Publishes JSON text, and returns once the broker has stored it (protocol §3)."""
        if not EVENT_NAME.fullmatch(event) or len(event) > 200:
            raise ValueError(f"invalid event name {event!r}")
        if len(body.encode()) > MAX_BODY_BYTES:
            raise ValueError(f"the body exceeds {MAX_BODY_BYTES} bytes")
        json.loads(body)
        await self.append(f"mesh.events.{self.module}.{event}", body, self.headers(event_id))

    def headers(self, event_id):
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
        values = (event_id or uuid7(), self.module, self.node, now[:-6] + "Z", "application/json")
        cause = {"x-causation-id": causation_id.get()} if causation_id.get() else {}
        return dict(zip(REQUIRED_HEADERS, values)) | cause

    async def append(self, subject, body, headers):
        headers = headers | {"Nats-Msg-Id": f"{self.node}.{self.module}.{uuid7()}"}
        reply = await self.nats.request(subject, body.encode(), PUBLISH_TIMEOUT, headers=headers)
        confirmation = json.loads(reply.data)
        if "error" in confirmation or confirmation.get("duplicate"):
            raise nats.errors.Error(f"the broker did not store the message: {confirmation}")

    async def subscribe(self, pattern, handler):
        """Runs `await handler(event)` for the events that match, such as `shop.order.*`."""
        await self.subscribe_all({pattern: handler})

    async def subscribe_all(self, handlers):
        """Adds the handlers of several patterns together, so that each receives the backlog."""
        async with self.handlers_changed:
            if taken := handlers.keys() & self.handlers.keys():
                raise ValueError(f"{taken.pop()} already has a handler")
            if any(covers(new, old) or covers(old, new) for new in handlers for old in self.handlers):
                log.warning("%s may have missed events; use subscribe_all", ", ".join(handlers))
            self.handlers |= handlers
            self.handlers_changed.notify_all()
            if self.puller is None:
                address = f"mesh.deliver.EVENTS.{self.consumer}.{uuid.uuid4().hex}"
                self.startup_end = asyncio.get_running_loop().time() + STARTUP
                self.puller = asyncio.create_task(self.pull(await self.nats.subscribe(address)))
        await self.nats.flush()

    async def close(self):
        """Waits for the running handlers, sends their acknowledgements and disconnects."""
        async with self.handlers_changed:
            self.closing = True
            self.handlers_changed.notify_all()
        if self.puller:
            await self.puller
        await asyncio.gather(*self.deliveries, return_exceptions=True)
        await (self.nats.drain() if self.nats.is_connected else self.nats.close())

    async def pull(self, subscription):
        """Pulls one event whenever a handler is free (protocol §4)."""
        subject = f"$JS.API.CONSUMER.MSG.NEXT.EVENTS.{self.consumer}"
        request = json.dumps({"batch": 1, "expires": PULL_EXPIRY * 10**9}).encode()
        while await self.free_handlers.acquire() and not self.closing:
            self.free_handlers.release()
            try:
                # A late answer to an earlier pull is read first.
                if self.nats.is_connected and not subscription.pending_msgs:
                    await self.nats.publish(subject, request, reply=subscription.subject)
                message = await subscription.next_msg(2 * PULL_EXPIRY)
            except nats.errors.TimeoutError:
                continue
            if message.reply.startswith("$JS.ACK."):
                self.receive(message)
            elif (message.headers or {}).get("Status") != "408":
                log.warning("the server refused a pull: %r", message.headers)
                await asyncio.sleep(PULL_EXPIRY)
        self.free_handlers.release()

    def receive(self, message):
        # Any other delivery is forged (protocol §4).
        if (message.metadata.stream, message.metadata.consumer) == ("EVENTS", self.consumer):
            task = asyncio.create_task(self.deliver(message))
            reporter = asyncio.create_task(report_progress(message))
            self.deliveries.add(task)
            task.add_done_callback(self.deliveries.discard)
            task.add_done_callback(lambda _: reporter.cancel())

    async def deliver(self, message):
        """Runs the handlers for a delivery, and then settles it."""
        headers = {name.lower(): value for name, value in (message.headers or {}).items()}
        try:
            event = self.decode(message, headers)
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            return await self.dead_letter(message, f"undecodable: {error!r}")
        handlers = await self.wait_for_handlers(f"{event.module}.{event.name}")
        if handlers is None:
            return await message.nak()
        causation_id.set(event.id)
        runs = (handlers or {None: no_handler}).items()
        async with self.free_handlers:
            results = [await self.run(*run, event, headers.get("x-replay-id")) for run in runs]
        failed = [result for result in results if not result.handled]
        if attempts := [result.attempts for result in failed if not result.dead_reason]:
            await message.nak(self.retry_delay(max(attempts)))
        elif failed:
            await self.dead_letter(message, failed[0].dead_reason)
        else:
            await message.ack()

    def retry_delay(self, attempts):
        """Returns the backoff, stretched so that many retries cannot starve new events."""
        backoff = [min(self.initial_delay * 2**n, MAX_DELAY) for n in range(self.max_attempts - 1)]
        now = time.monotonic()
        self.retries_due = [due for due in self.retries_due if due > now]
        delay = max(backoff[attempts - 1], len(self.retries_due) * fmean(backoff) / 256)
        self.retries_due.append(now + delay)
        return delay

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
            return matching() and all(map(self.has_handler, entries))

        async with self.handlers_changed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self.startup_end):
                    await self.handlers_changed.wait_for(lambda: is_complete() or self.closing)
        return None if self.closing and not is_complete() else matching()

    def has_handler(self, entry):
        """Returns whether `entry` is the narrowest entry of `consumes` that covers some handler."""
        narrower = [other for other in self.consumes if other != entry and covers(entry, other)]
        own = (pattern for pattern in self.handlers if covers(entry, pattern))
        return any(not any(covers(other, pattern) for other in narrower) for pattern in own)

    async def run(self, pattern, handler, event, replay_id):
        """Runs a handler unless it has finished with the event, and returns its `Progress`."""
        progress = self.store.setdefault((pattern, event.module, event.id), Progress())
        if len(self.store) > MAX_STORE_ENTRIES:
            self.store.popitem(last=False)
        async with progress.lock:
            if progress.replay_id != replay_id:
                progress.reset(replay_id)
            if not progress.handled and not progress.dead_reason:
                try:
                    await asyncio.wait_for(handler(event), HANDLER_TIMEOUT)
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
                await asyncio.sleep(1)


async def no_handler(event):
    raise LookupError(f"no handler matches {event.module}.{event.name}")


async def report_progress(message):
    while True:
        await asyncio.sleep(ACK_WAIT / 3)
        await message.in_progress()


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
