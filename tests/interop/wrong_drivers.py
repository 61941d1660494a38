"""Runs a conformance driver with one fault: wrong_drivers.py FAULT. `--list` prints them as JSON.

A fault replaces text in mesh.py, or in amqp_driver.py if it is tested on AMQP. It names
the case that it must fail, and a part of that failure. Every case needs at least one fault.
"""

import importlib
import json
import sys
import types
from pathlib import Path

HERE = Path(__file__).parent
FIXTURES = HERE / "../../crates/mesh-conformance/fixtures"
CAPABILITIES = ["connection", "events", "tools", "provisioning"]
MODULES = {"nats": "mesh", "amqp": "amqp_driver"}
FAULTS = {}


def fault(name, case, detail, *edits, broker="nats"):
    """Adds a fault. Each edit is a pair of the correct text and its replacement."""
    FAULTS[name] = {"name": name, "broker": broker, "case": case, "detail": detail, "edits": edits}


# Credentials (protocol §5)

IDENTITY = 'credential["node"], credential["module"]'
CHECK_PIN = "self.check_pin([pins] if isinstance(pins, str) else pins)"
SCHEME, TLS = '"tls://" + url', "tls=self.tls_context()"
CONNECTED = "self.started = True"

fault("logs-password", "connection/connects-with-credential", "logged its password",
      (CONNECTED, CONNECTED + '; log.warning("connected to %s", credential["url"])'))
fault("reports-password", "connection/hides-password", "printed its password",
      ('"the credential is not for a module on NATS"', '"invalid URL " + credential["url"]'))
fault("trusts-environment", "connection/identity-ignores-environment", "step 2: the line differs",
      (IDENTITY, 'credential["node"], os.getenv("MESH_MODULE", credential["module"])'))
fault("publishes-node-of-environment", "events/publishes-as-credential", "step 4: the message differs",
      ("self.module, self.node, now", 'self.module, os.getenv("MESH_NODE"), now'))
fault("reads-first-pin-only", "connection/accepts-fingerprint-list", "step 1: wrong line",
      ("else pins)", "else pins[:1])"))
fault("ignores-pin", "connection/refuses-wrong-fingerprint", "step 2: wrong line", (CHECK_PIN, "pass"))
fault("checks-pin-after-login", "connection/checks-fingerprint-before-login", "sent its password",
      (CHECK_PIN, "pass"), (CONNECTED, f"{CHECK_PIN}; {CONNECTED}"))
fault("checks-pin-once", "connection/checks-fingerprint-on-reconnection", "step 2: the driver sent its password",
      (CHECK_PIN, f"self.started or {CHECK_PIN}"))
fault("allows-plain-text", "connection/refuses-server-without-tls", "sent its password",
      (SCHEME, '"nats://" + url'), (TLS, "tls=None"), (CHECK_PIN, "pass"))
fault("takes-tls-from-url", "connection/requires-tls-for-every-url", "sent its password",
      (SCHEME, 'url.scheme + "://" + url'), (TLS, TLS + ' if url.scheme == "tls" else None'),
      (CHECK_PIN, f'url.scheme == "nats" or {CHECK_PIN}'))
fault("connects-unpinned", "connection/refuses-missing-fingerprint", "step 2: wrong line",
      ('credential["fingerprint"]', 'credential.get("fingerprint")'), (CHECK_PIN, f"pins and {CHECK_PIN}"))

# Publishing (protocol §1, §3)

MESSAGE_ID = 'f"{self.node}.{self.module}.{uuid7()}"'
CHECK_BODY = "json.loads(body)  # Raises"
APPEND = 'self.append(f"mesh.events.{self.module}.{event}", body, self.headers(event_id))'

fault("reformats-body", "events/publishes-envelope", "step 4: the message differs",
      (CHECK_BODY, "body = json.dumps(json.loads(body))  #"))
fault("derives-message-id", "events/publishes-supplied-id", "'duplicate': True",
      (MESSAGE_ID, MESSAGE_ID + '[:-36] + "019b7c9e-1c2a-7d3e-8f40-" + headers["x-event-id"].encode().hex()[:12]'))
fault("does-not-await-confirmation", "events/publish-waits-for-confirmation", "step 3: wrong line",
      (f"await {APPEND}", f"asyncio.create_task({APPEND})"))
fault("denied-publish-succeeds", "events/publish-waits-for-confirmation", "step 3: wrong line",
      (f"await {APPEND}", f"with contextlib.suppress(Denied): await {APPEND}"))
fault("refused-publish-succeeds", "events/reports-refused-publish", "step 4: wrong line",
      ('"error" in confirmation or ', ""))
fault("timed-out-publish-succeeds", "events/stores-unconfirmed-event-once", "step 5: wrong line",
      ("raise nats.errors.TimeoutError", "return"))
fault("retries-with-new-message-id", "events/stores-unconfirmed-event-once", "step 9: the message differs",
      ('"Nats-Msg-Id": message_id', f'"Nats-Msg-Id": {MESSAGE_ID}'))
fault("repairs-event-name", "events/refuses-invalid-event-name", "step 3: wrong line",
      ("EVENT_NAME.fullmatch(event)", 'EVENT_NAME.fullmatch(event := ".".join(event.split()))'))
fault("does-not-check-event-id", "events/refuses-invalid-event-id", "step 3: wrong line",
      ("not event_id.isprintable()", "False"))
fault("publishes-any-text", "events/refuses-invalid-body", "step 3: wrong line", (CHECK_BODY, "#"))
fault("publishes-oversized-body", "events/refuses-invalid-body", "step 5: wrong line",
      ("921_600", "1_000_000"))
fault("omits-causation", "events/sets-causation-inside-handler", "step 6: the message differs",
      ("causation_id.set(event.id)", "pass"))
fault("keeps-causation-after-handler", "events/sets-causation-inside-handler", "step 9: the message differs",
      ("causation_id.set(event.id)", 'globals()["causation_id"] = contextvars.ContextVar("", default=event.id)'))

# Decoding and matching (protocol §1, §3, §4)

DECODE = "event = self.decode(message, headers)"
MATCH = "if matches(key, name)"

fault("reformats-received-body", "events/handles-and-acknowledges", "step 4: the line differs",
      ("source, node, body)", "source, node, json.dumps(value))"))
fault("refuses-unknown-header", "events/accepts-unknown-header", "step 5: timed out",
      (DECODE, 'event = self.decode(message, {} if headers.keys() - {*REQUIRED_HEADERS} else headers)'))
fault("needs-lowercase-headers", "events/accepts-header-variants", "step 5: timed out",
      ("lowercase(message.headers or {})", "message.headers"))
fault("needs-utc", "events/accepts-header-variants", "step 7: timed out",
      ("datetime.fromisoformat(timestamp.upper())", 'datetime.strptime(timestamp, "%Y-%m-%dT%H:%M:%S.%fZ")'))
fault("needs-bare-content-type", "events/accepts-header-variants", "step 9: timed out",
      ('.partition(";")[0]', ""))
fault("trusts-status-header", "events/ignores-status-header", "step 5: timed out",
      ('if message.reply.startswith("$JS.ACK."):', 'if "Status" not in message.headers:'))
fault("accepts-foreign-delivery", "events/drops-delivery-of-other-consumer", "step 8: the message differs",
      ('== ("EVENTS", self.consumer)', "is not None"))
fault("lacks-structured-mode", "events/accepts-structured-mode", "step 5: timed out",
      ('media_type(headers) == "application/vnd.mesh.event+json"', "False"))
fault("uses-first-of-two-headers", "events/dead-letters-contradictory-header", "step 5: timed out",
      ('raise ValueError(f"{name} has two values")', "pass"))
fault("drops-undecodable-event", "events/dead-letters-undecodable-event", "step 5: timed out",
      ('self.dead_letter(message, f"undecodable: {error!r}")', "message.ack()"))
fault("trusts-x-source", "events/takes-emitter-from-subject", "step 5: the line differs",
      ("wait_for(handler(event),", "wait_for(handler(event._replace(module=event.source)),"))
fault("matches-by-prefix", "events/matches-whole-tokens", "actual `peer.item.added`",
      (MATCH, 'if name.startswith(key.rstrip("*>"))'))
fault("star-matches-several-tokens", "events/matches-whole-tokens", '"pattern":"peer.log.*"',
      ('"*": "[^.]+"', '"*": ".+"'))
fault("tail-matches-no-token", "events/matches-whole-tokens", '"pattern":"peer.log.disk.full.>"',
      (MATCH, 'if matches(key.replace(">", "#"), name)'))
fault("registers-one-at-a-time", "events/registers-handlers-together", "step 4: timed out",
      ("self.handlers |= handlers", "self.handlers |= dict([handlers.popitem()]); "
                                    "asyncio.get_running_loop().call_later(5, self.handlers.update, handlers)"))
fault("replaces-handler", "events/refuses-unusable-subscription", "step 5: wrong line",
      ("handlers.keys() & self.handlers.keys()", "None"))
fault("accepts-uncovered-pattern", "events/refuses-unusable-subscription", "step 7: wrong line",
      ("covers(entry, new)", "True"))

# Deduplication (protocol §3)

KEY = "(pattern, event.module, event.name, event.id)"
NEW_REPLAY = "progress.replay_id != replay_id"

fault("does-not-deduplicate", "events/handles-duplicate-once", "step 8: the line differs", (KEY, "object()"))
fault("remembers-last-id-only", "events/handles-duplicate-once", "step 12: the line differs",
      ("progress.handled = True",
       "progress.handled = True; self.store = {key: it for key, it in self.store.items() "
       "if key[3] == event.id or not it.handled}"))
fault("dead-letters-duplicate", "events/handles-duplicate-once", "step 14: the message differs",
      ("causation_id.set(event.id)",
       'if any(event.id in key for key in self.store): return await self.dead_letter(message, "duplicate")'))
fault("deduplicates-without-handler", "events/runs-matching-handlers", "step 9: timed out",
      (KEY, "(event.module, event.name, event.id)"))
fault("deduplicates-without-emitter", "events/deduplicates-per-emitter", "step 7: timed out",
      (KEY, "(pattern, event.name, event.id)"))
fault("deduplicates-without-name", "events/deduplicates-per-name", "step 7: timed out",
      (KEY, "(pattern, event.module, event.id)"))
fault("deduplicates-by-x-source", "events/deduplicates-per-emitter", "step 7: timed out",
      (KEY, "(pattern, event.source, event.name, event.id)"))
fault("percent-decodes-ids", "events/compares-ids-exactly", "step 9: timed out",
      (KEY, "(pattern, event.module, event.name, unquote(event.id))"))
fault("folds-case-of-ids", "events/compares-ids-exactly", "step 9: timed out",
      (KEY, "(pattern, event.module, event.name, event.id.lower())"))
fault("deduplicates-failures", "events/retries-failing-handler", "step 6: timed out",
      ("progress.attempts += 1",
       "progress.attempts += 1; asyncio.get_running_loop().call_soon(setattr, progress, 'handled', True)"))
fault("runs-duplicates-concurrently", "events/runs-concurrent-duplicate-once", 'wrong line - expected {"type":"ok"}',
      ("async with progress.lock:", "if True:"))
fault("repeats-succeeded-handler", "events/retries-only-failed-handler", "step 7: the line differs",
      ("await message.nak(self.initial_delay",
       "for result in results: result.handled = False\n            await message.nak(self.initial_delay"))
fault("keeps-replay-prefix", "events/replay-has-fresh-attempts", "step 9: timed out",
      (r"replay\.[^.]+)", "replay)"))
fault("replay-keeps-attempts", "events/replay-has-fresh-attempts", "step 9: timed out", (NEW_REPLAY, "False"))
fault("replay-forgets-success", "events/replay-skips-succeeded-handler", "step 10: the line differs",
      (KEY, "(pattern, event.module, event.name, event.id, replay_id)"))

# Settling (protocol §2, §3)

FAILED = "failed = [result for result in results if not result.handled]"
RECORD = 'await self.append(f"mesh.failed.{self.consumer}"'
WAITING = "return await message.nak()\n        causation_id"

fault("acknowledges-first", "events/acknowledges-after-handler", "step 9: timed out",
      (DECODE, DECODE + '; await self.nats.publish(message.reply, b"+ACK")'))
fault("acknowledges-after-one-success", "events/retries-only-failed-handler", "step 7: timed out",
      (FAILED, "failed = [] if any(result.handled for result in results) else results"))
fault("rejection-ends-other-handlers", "events/rejection-waits-for-other-handlers", "step 7: timed out",
      ("in failed if not result.dead_reason]", "in failed if not any(it.dead_reason for it in failed)]"))
fault("drops-rejected-event", "events/dead-letters-rejected-event", "step 6: timed out",
      ('progress.dead_reason = f"rejected: {error}"', "progress.handled = True"))
fault("handler-timeout-succeeds", "events/handler-timeout-is-failure", "step 6: timed out",
      ("except Reject as error:",
       "except TimeoutError: progress.handled = True\n                except Reject as error:"))
fault("reports-no-progress", "events/reports-progress", "step 7: the message differs",
      ("await message.in_progress()", "pass"))
fault("assumes-default-ack-wait", "events/reports-progress", "step 7: the message differs",
      ("ack_wait / 3", "10"))
fault("acknowledges-before-record", "events/holds-event-until-record-is-stored", "step 10: timed out",
      (RECORD, 'await self.nats.publish(message.reply, b"+ACK"); ' + RECORD))
fault("abandons-refused-record", "events/holds-event-until-record-is-stored", "step 12: timed out",
      ("await asyncio.sleep(0.1)", "return"))
fault("drops-event-without-handler", "events/dead-letters-event-without-handler", "step 5: timed out",
      ("handlers or {None: no_handler}", "handlers"))
fault("does-not-wait-for-handlers", "events/waits-for-late-handler", "step 8: timed out",
      ("matching() or not any(entries)", "True"))
fault("acknowledges-at-close", "events/requeues-waiting-event-at-close", "step 8: timed out",
      (WAITING, WAITING.replace("nak", "ack")))
fault("fails-event-at-close", "events/requeues-waiting-event-at-close", "step 8: timed out",
      ("None if self.closing and not is_complete() else matching()", "matching()"))
fault("retry-releases-key", "events/keeps-order-of-key", "expected `first` + actual `second`",
      ("while not (await self.run(", "if not (await self.run("))

# Tools (protocol §4, §6)

CHECK_INBOX = "if not re.fullmatch(inbox, request.reply):"
CALL = "reply = await self.unless_denied(subject, exchange())"
TOKEN = "os.urandom(16).hex()"
CRASH = 'raise Failure("MESH.HANDLER_PANICKED", "the handler crashed") from error'

fault("reformats-input", "tools/serves-tool", "step 5: the line differs",
      ("handler(request.data.decode())", "handler(json.dumps(json.loads(request.data)))"))
fault("failure-looks-like-success", "tools/replies-with-failure", "step 6: the message differs",
      ("body.encode(), headers=headers)", "body.encode(), headers=JSON_CONTENT)"))
fault("runs-expired-request", "tools/refuses-expired-request", "step 5: the message differs",
      ('.get("x-timeout-ms") == "0"', " is None"))
fault("runs-any-input", "tools/refuses-non-json-input", "step 5: the message differs",
      ("json.loads(request.data)", "pass"))
fault("replies-anywhere", "tools/checks-reply-address", "step 10: the line differs",
      (CHECK_INBOX, "if False:"))
fault("accepts-redirected-request", "tools/drops-redirected-deliveries", "step 6: the line differs",
      (CHECK_INBOX, "if False:"))
fault("accepts-redirected-reply", "tools/drops-redirected-deliveries", "step 12: the line differs",
      ('(None)).reply.startswith("$JS.ACK.")', "(None)) is None"))
fault("crash-looks-like-success", "tools/survives-crashing-handler", "step 6: the message differs",
      (CRASH, 'return "null"'))
fault("copies-line-breaks-to-header", "tools/keeps-failure-header-on-one-line", "step 6: the message differs",
      ('" ".join(str(failure).split())', "str(failure); nats.aio.client._HEADER_VALUE_NEWLINES = {}"))
fault("omits-timeout", "tools/calls-tool", "step 3: the message differs",
      (' | {"x-timeout-ms": str(timeout_ms)}', ""))
fault("failure-reply-succeeds", "tools/reports-tool-failure", "step 5: wrong line",
      ('"Nats-Service-Error-Code" in (', "None in ("))
fault("no-responders-succeeds", "tools/distinguishes-call-failures", "step 3: wrong line",
      ("raise nats.errors.NoRespondersError", "pass"))
fault("repairs-tool-name", "tools/refuses-invalid-tool-name", 'actual `"invalid"`',
      ("NAME.fullmatch(tool)", "NAME.fullmatch(tool := tool.strip())"))
fault("reuses-reply-address", "tools/uses-new-reply-address", "step 8: the message differs",
      (TOKEN, "hashlib.md5().hexdigest()"))
fault("reply-address-is-predictable", "tools/uses-new-reply-address", "step 8: the message differs",
      (TOKEN, "time.time_ns():032x"))
SHARED_INBOX = (
    ("inbox = await self.nats.subscribe(address)",
     'inbox = self.inbox = getattr(self, "inbox", None) or await self.nats.subscribe(address[:-32] + "*")'),
    ("await inbox.unsubscribe()", "pass"),
)
fault("uses-second-reply", "tools/uses-new-reply-address", "step 10: the line differs", *SHARED_INBOX)
fault("uses-late-reply", "tools/never-repeats-timed-out-call", "step 13: the line differs", *SHARED_INBOX)
fault("retries-timed-out-call", "tools/never-repeats-timed-out-call", "step 10: the message differs",
      (CALL, f"try: {CALL}\n        except TimeoutError: {CALL}"))

# Provisioning (protocol §6)

GRANT_KEY = '(provision, consumer["node"], consumer["module"])'

fault("forgets-grants", "provisioning/grant-names-consumer", "step 8: the message differs",
      ("self.grants.get(key) or ", ""))
fault("withdraws-every-grant", "provisioning/withdrawal-affects-one-consumer", "step 14: the message differs",
      ("self.grants.pop(key, None)", "self.grants.clear()"))
fault("shares-grant-between-nodes", "provisioning/grants-per-node-and-provision", "step 8: timed out",
      (GRANT_KEY, '(provision, consumer["module"])'))
fault("shares-grant-between-provisions", "provisioning/grants-per-node-and-provision", "step 11: timed out",
      (GRANT_KEY, '(consumer["node"], consumer["module"])'))
fault("grants-any-provision", "provisioning/refuses-unknown-provision", "step 5: the message differs",
      ("if provision not in fields:", 'if not fields.setdefault(provision, fields["database"]):'))
fault("grants-to-anyone", "provisioning/grants-only-to-controller", "step 6: the line differs",
      ('grant, "controller"', "grant"))
fault("withdraws-for-anyone", "provisioning/withdraws-only-for-controller", "step 6: the line differs",
      ('withdraw, "controller"', "withdraw"))
fault("sends-undeclared-field", "provisioning/refuses-undeclared-credential-field", "step 6: the message differs",
      ("credential.keys() != ", "credential.keys() < "))
fault("returns-whole-grant", "provisioning/reads-grant", "step 3: the line differs",
      ('return grant["credential"]', "return grant"))
fault("reads-grant-of-other-module", "provisioning/refuses-grant-of-other-consumer", "step 3: wrong line",
      ('grant["consumer"]["module"] != self.module', "False"))
fault("reads-grant-of-other-node", "provisioning/refuses-grant-of-other-node", "step 3: wrong line",
      ('grant["consumer"]["node"] != self.node', "False"))
fault("reads-grant-of-other-provision", "provisioning/refuses-grant-of-other-provision", "step 3: wrong line",
      ('grant["provision"] != provision', "False"))

# AMQP (protocol §7)

IGNORE_DEATH = ('"x-death" in (properties.headers or {})', "False")

fault("amqp-checks-pin-once", "connection/checks-fingerprint-on-reconnection", "step 2: the driver sent its password",
      ("= Pinned", "= ssl.SSLSocket if self.connection else Pinned"), broker="amqp")
fault("amqp-timed-out-publish-succeeds", "events/reports-unconfirmed-publish", "step 6: wrong line",
      ('write("error", kind="timed-out",', 'write("ok",'), broker="amqp")
fault("amqp-remembers-last-id-only", "events/handles-duplicate-once", "step 12: the line differs",
      ("self.handled.add(key)", "self.handled = {key}"), broker="amqp")
fault("nack-succeeds", "events/retries-refused-publish", "step 5: timed out",
      ("self.connection.sleep(0.1)", 'return write("ok")'), broker="amqp")
fault("accepts-anonymous-event", "events/refuses-unverified-event", "step 7: the line differs",
      ("not is_verified or ", ""), broker="amqp")
fault("accepts-rerouted-event", "events/refuses-unverified-event", "step 7: the line differs",
      IGNORE_DEATH, broker="amqp")
fault("trusts-event-queue", "events/matches-routing-key-only", "step 7: the line differs",
      (" or not is_match", ""), broker="amqp")
fault("accepts-reply-from-anyone", "tools/refuses-reply-from-other-user", "step 8: the line differs",
      (""" == f"{self.node}.{command['module']}":""", ":"), broker="amqp")
fault("accepts-rerouted-reply", "tools/refuses-reply-from-other-user", "step 8: the line differs",
      IGNORE_DEATH, broker="amqp")
fault("accepts-anonymous-request", "tools/refuses-unverified-request", "step 7: the line differs",
      (' and properties.reply_to == f"reply.{sender(properties)}"', ""), broker="amqp")
fault("request-never-expires", "tools/request-expires-with-timeout", "expiration: - expected",
      (", expiration=expiration", ""), broker="amqp")
fault("trusts-tool-queue", "tools/refuses-unverified-request", "step 7: the line differs",
      ("delivery.routing_key == queue and ", ""), broker="amqp")


def faulty_source(fault):
    source = (HERE / f"{MODULES[fault['broker']]}.py").read_text(encoding="utf-8")
    for correct, wrong in fault["edits"]:
        assert source.count(correct) == 1, f"{fault['name']}: {correct!r} must occur once"
        source = source.replace(correct, wrong)
    return source


def list_faults():
    covered = {fault["case"] for fault in FAULTS.values()}
    for capability in CAPABILITIES:
        for case in json.loads((FIXTURES / f"{capability}.json").read_bytes())["cases"]:
            assert f"{capability}/{case['name']}" in covered, f"{case['name']} has no fault"
    print(json.dumps(list(FAULTS.values())))


def run(fault):
    name = MODULES[fault["broker"]]
    module = sys.modules[name] = types.ModuleType(name)
    exec(faulty_source(fault), vars(module))
    driver = module if fault["broker"] == "amqp" else importlib.import_module("driver")
    driver.main(CAPABILITIES)


if sys.argv[1] == "--list":
    list_faults()
else:
    run(FAULTS[sys.argv[1]])
