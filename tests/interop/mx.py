"""An independent implementation of the federation wire formats, based only on docs/protocol.md §8.

It shares no code with the Rust crates, so interoperability shows that both follow the specification.
"""

import json
import re

MATRIX3 = "matrix3"
MXENV1 = "mxenv1"
KINDS = ("Cmd", "Evt", "Result", "Sub", "Unsub", "Nack")
MAX_DEPTH = 128

UNRESERVED = frozenset(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_~"
)


class DecodeError(Exception):
    """The input is not a valid envelope, address or name."""


# Names and topics


def escape(realm):
    """Applies mxesc1, which encodes every byte except letters, digits, `-`, `_` and `~` as `%HH`."""
    return "".join(chr(b) if b in UNRESERVED else f"%{b:02X}" for b in realm.encode())


def unescape(text):
    """Reverses `escape`. Rejects input that is not in canonical form."""
    if not text or re.search(r"%(?![0-9A-Fa-f]{2})", text):
        raise DecodeError("mxesc1: empty input or invalid escape")
    raw = re.sub(rb"%([0-9A-Fa-f]{2})", lambda m: bytes([int(m[1], 16)]), text.encode())
    try:
        realm = raw.decode()
    except UnicodeDecodeError as error:
        raise DecodeError("mxesc1: not UTF-8") from error
    if escape(realm) != text:
        raise DecodeError("mxesc1: not canonical")
    return realm


def mailbox(realm, profile):
    """Returns the topic of a realm's mailbox for a profile."""
    if profile == MATRIX3:
        return f"public.ingress.{escape(realm)}"
    return f"mx/in/1/{realm}/00"


# Addresses


def parse_uri(text):
    """Parses a `matrix://` address into (realm, mounts, component, plane, message)."""
    scheme, separator, rest = text.partition("://")
    if scheme.lower() != "matrix" or not separator or re.search(r"[?#]", rest):
        raise DecodeError("not a matrix:// address")
    realm, *segments = rest.split("/")
    if not segments or "" in segments or not realm or "@" in realm or ":" in realm:
        raise DecodeError("address has an empty segment, a user or a port")
    if "-" in segments:
        cut = segments.index("-")
        mounts, tail = segments[:cut], segments[cut + 1 :]
        if len(tail) < 3:
            raise DecodeError("too few segments after the delimiter")
        *component, plane, message = map(decode_segment, tail)
        if any("." in part for part in [*component, plane, message]):
            raise DecodeError("only mounts may contain a dot")
    else:
        mounts = segments[:-1]
        parts = segments[-1].rsplit(".", 2)
        if len(parts) != 3:
            raise DecodeError("missing plane")
        component, plane, message = parts[0].split("."), parts[1], parts[2]
        component, message = [decode_segment(part) for part in component], decode_segment(message)
        if any("." in part for part in [*component, message]):
            raise DecodeError("escaped dot in a component or message")
    if plane not in ("accepts", "emits") or "" in component or not message:
        raise DecodeError("invalid plane, component or message")
    return decode_segment(realm), [decode_segment(part) for part in mounts], ".".join(component), plane, message


def decode_segment(segment):
    if re.search(r"%(?![0-9A-Fa-f]{2})", segment):
        raise DecodeError("invalid escape")
    raw = re.sub(rb"%([0-9A-Fa-f]{2})", lambda m: bytes([int(m[1], 16)]), segment.encode())
    try:
        text = raw.decode()
    except UnicodeDecodeError as error:
        raise DecodeError("not UTF-8") from error
    if not text or any(c in "/*>#%" or c.isspace() or ord(c) < 0x20 or ord(c) == 0x7F for c in text):
        raise DecodeError("segment is empty or contains a forbidden character")
    return text


def path_of(uri):
    """Returns the realm and path of an address, as used in an envelope's `to` field."""
    realm, mounts, component, plane, message = parse_uri(uri)
    return realm, "/".join([*mounts, f"{component}.{plane}.{message}"])


# Decoding: strict where the specification requires it, and tolerant elsewhere

STRING = re.compile(r'"(?:[^"\\\x00-\x1f]|\\(?:["\\/bfnrt]|u[0-9A-Fa-f]{4}))*"')
SPACE = re.compile(r"[ \t\n\r]*")
DECODER = json.JSONDecoder(parse_constant=lambda name: fail(f"{name} is not valid JSON"))


def fail(reason):
    raise DecodeError(reason)


def check_json(text):
    """Checks the nesting depth and the surrogate pairs of a JSON document."""
    depth, pos = 0, 0
    while pos < len(text):
        c = text[pos]
        if c == '"':
            string = STRING.match(text, pos) or fail("unterminated string")
            json.loads(string[0]).encode("utf-8", "surrogatepass")
            try:
                json.loads(string[0]).encode()
            except UnicodeEncodeError as error:
                raise DecodeError("unpaired surrogate") from error
            pos = string.end()
            continue
        depth += (c in "[{") - (c in "]}")
        if depth > MAX_DEPTH:
            raise DecodeError("nesting is too deep")
        pos += 1


def members(text):
    """Returns an object's members with the exact source text of each value. Rejects duplicate keys."""
    found = {}
    pos = SPACE.match(text).end()
    if text[pos : pos + 1] != "{":
        raise DecodeError("not an object")
    pos = SPACE.match(text, pos + 1).end()
    if text[pos : pos + 1] == "}":
        expect_end(text, pos + 1)
        return found
    while True:
        string = STRING.match(text, pos) or fail("expected a key")
        key = json.loads(string[0])
        if key in found:
            raise DecodeError(f"duplicate key {key}")
        pos = SPACE.match(text, string.end()).end()
        if text[pos : pos + 1] != ":":
            raise DecodeError("expected a colon")
        start = SPACE.match(text, pos + 1).end()
        try:
            _, end = DECODER.raw_decode(text, start)
        except ValueError as error:
            raise DecodeError(str(error)) from error
        found[key] = text[start:end]
        pos = SPACE.match(text, end).end()
        delimiter = text[pos : pos + 1]
        if delimiter == "}":
            expect_end(text, pos + 1)
            return found
        if delimiter != ",":
            raise DecodeError("expected a comma or a closing brace")
        pos = SPACE.match(text, pos + 1).end()


def expect_end(text, pos):
    if SPACE.match(text, pos).end() != len(text):
        raise DecodeError("trailing data")


class Fields:
    """Typed access to the members of an envelope or one of its nested objects."""

    def __init__(self, text):
        self.raw = members(text)

    def has(self, key):
        return self.raw.get(key, "null") != "null"

    def value(self, key, kind):
        if not self.has(key):
            return None
        value = json.loads(self.raw[key])
        if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            raise DecodeError(f"{key} has the wrong type")
        return value

    def text(self, key):
        return self.value(key, str)

    def starts_with(self, key, characters):
        return self.raw.get(key, " ")[0] in characters

    def object(self, key):
        return Fields(self.raw[key]) if self.has(key) else None

    def endpoint(self, key):
        """Returns the realm and path of a `to`, `from` or `replyTo` object."""
        value = self.object(key)
        return (None, None) if value is None else (value.text("realm"), value.text("path"))

    def body(self, *keys):
        present = [key for key in keys if key in self.raw]
        if len(present) > 1:
            raise DecodeError(f"both {present[0]} and its alias {present[1]} are present")
        return self.raw[present[0]] if present else None


def read(data, limit=1 << 20):
    """Decodes an envelope of either profile into a flat dictionary."""
    if len(data) > limit:
        raise DecodeError("envelope is too large")
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        raise DecodeError("not UTF-8") from error
    check_json(text)
    top = Fields(text)
    if top.starts_with("msgType", '"') and top.starts_with("to", "{"):
        return read_mxenv1(top)
    if top.starts_with("ok", "tf") and top.has("correlationId") and not top.has("toPath"):
        return read_reply(top)
    if top.starts_with("toPath", '"') and top.has("fromRealm"):
        return read_request(top)
    raise DecodeError("not an envelope")


def without_none(**fields):
    return {key: value for key, value in fields.items() if value is not None}


def read_error(top):
    error = top.object("error")
    if error is None:
        return None
    return without_none(code=error.text("code"), message=error.text("message"), details=error.body("details"))


def read_mxenv1(top):
    kind = top.text("msgType")
    if kind not in KINDS:
        raise DecodeError("unknown msgType")
    to_realm, to_path = top.endpoint("to")
    from_realm, from_path = top.endpoint("from")
    reply_realm, reply_path = top.endpoint("replyTo")
    if to_realm is None or to_path is None or from_realm is None:
        raise DecodeError("to.realm, to.path or from.realm is missing")
    return without_none(
        profile=MXENV1, kind=kind, toRealm=to_realm, toPath=to_path, fromRealm=from_realm,
        fromPath=from_path, replyRealm=reply_realm, replyPath=reply_path,
        msgId=top.text("msgId"), correlationId=top.text("correlationId"), ttl=top.value("ttl", int),
        timestamp=top.value("timestamp", int), traceId=top.text("traceId"),
        principal=top.body("principal"), body=top.body("body"), error=read_error(top),
    )  # fmt: skip


def read_reply(top):
    return without_none(
        profile=MATRIX3, kind="Result" if top.value("ok", bool) else "Nack",
        correlationId=top.text("correlationId"), fromRealm=top.text("fromRealm"),
        timestamp=top.value("timestamp", int), body=top.body("body", "result"), error=read_error(top),
    )  # fmt: skip


def read_request(top):
    path = top.text("toPath")
    has_reply_address = top.has("replyToRealm") or top.has("replyToPath")
    event = path.rpartition("/")[2].split(".")[-2:-1] == ["emits"] and not has_reply_address
    if not top.has("correlationId"):
        raise DecodeError("correlationId is missing")
    return without_none(
        profile=MATRIX3, kind="Evt" if event else "Cmd", toRealm=top.text("toRealm"), toPath=path,
        fromRealm=top.text("fromRealm"), fromPath=top.text("fromPath"),
        replyRealm=top.text("replyToRealm"), replyPath=top.text("replyToPath"),
        msgId=top.text("msgId"), correlationId=top.text("correlationId"),
        timestamp=top.value("timestamp", int), ttlMs=top.value("ttlMs", int),
        principal=top.body("principal"), body=top.body("body", "params", "payload"),
    )  # fmt: skip


# Encoding


def encode_object(pairs):
    """Builds a JSON object from already encoded values, in order, skipping None."""
    present = (f"{json.dumps(key)}:{value}" for key, value in pairs if value is not None)
    return "{" + ",".join(present) + "}"


def quoted(value):
    return None if value is None else json.dumps(value, ensure_ascii=False)


def encode_endpoint(realm, path=None):
    return encode_object([("realm", quoted(realm)), ("path", quoted(path))])


def write(fields):
    """Encodes a dictionary in the format that `read` returns."""
    get = fields.get
    error = get("error")
    if error is not None:
        error = encode_object(
            [("code", quoted(error["code"])), ("message", quoted(error["message"])), ("details", error.get("details"))]
        )
    if get("profile") == MXENV1:
        reply = get("replyRealm") and encode_endpoint(get("replyRealm"), get("replyPath"))
        text = encode_object([
            ("msgType", quoted(get("kind"))), ("to", encode_endpoint(get("toRealm"), get("toPath"))),
            ("from", encode_endpoint(get("fromRealm"), get("fromPath"))), ("replyTo", reply),
            ("msgId", quoted(get("msgId"))), ("correlationId", quoted(get("correlationId"))),
            ("ttl", quoted(get("ttl"))), ("timestamp", quoted(get("timestamp"))),
            ("traceId", quoted(get("traceId"))), ("principal", get("principal")),
            ("body", get("body")), ("error", error),
        ])  # fmt: skip
    elif get("toPath") is None:
        text = encode_object([
            ("correlationId", quoted(get("correlationId"))), ("ok", quoted(get("kind") == "Result")),
            ("fromRealm", quoted(get("fromRealm"))), ("body", get("body")), ("error", error),
            ("timestamp", quoted(get("timestamp"))),
        ])  # fmt: skip
    else:
        text = encode_object([
            ("fromRealm", quoted(get("fromRealm"))), ("toRealm", quoted(get("toRealm"))),
            ("fromPath", quoted(get("fromPath"))), ("toPath", quoted(get("toPath"))),
            ("replyToRealm", quoted(get("replyRealm"))), ("replyToPath", quoted(get("replyPath"))),
            ("correlationId", quoted(get("correlationId"))), ("timestamp", quoted(get("timestamp"))),
            ("ttlMs", quoted(get("ttlMs"))), ("msgId", quoted(get("msgId"))),
            ("principal", get("principal")), ("body", get("body")),
        ])  # fmt: skip
    return text.encode()
