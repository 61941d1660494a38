"""Generates deterministic test vectors: envelopes encoded by mx.py, with their decoded fields."""

import json

import mx

BODY = '{"amount": 12.50, "big": 12345678901234567890, "é": [1e3, null, "\\u00e9"], "a": 1, "a": 2}'
TIME = 1_767_225_600_000

HOME, PEER = "acme.com", "été.example"

ENVELOPES = {
    "command with all fields": {
        "profile": mx.MXENV1, "kind": "Cmd", "toRealm": HOME, "toPath": "shop/desk.accepts.greet",
        "fromRealm": PEER, "fromPath": "desk.accepts.reply", "replyRealm": PEER,
        "replyPath": "desk.accepts.reply", "msgId": "m-1", "correlationId": "c-1", "ttl": 8,
        "timestamp": TIME, "traceId": "t-1", "principal": '{"iss":"https://id.example","sub":"ada"}',
        "body": BODY,
    },
    "command with required fields only": {
        "profile": mx.MXENV1, "kind": "Cmd", "toRealm": HOME, "toPath": "desk.accepts.greet",
        "fromRealm": "matrix-3", "msgId": "m-2",
    },
    "event": {
        "profile": mx.MXENV1, "kind": "Evt", "toRealm": HOME, "toPath": "desk.emits.greeted",
        "fromRealm": PEER, "msgId": "m-3", "body": '"hello"',
    },
    "subscribe": {
        "profile": mx.MXENV1, "kind": "Sub", "toRealm": HOME, "toPath": "_federation.accepts.subscribe",
        "fromRealm": PEER, "replyRealm": PEER, "replyPath": "desk.accepts.reply", "msgId": "m-4",
        "correlationId": "c-4",
        "body": '{"sourcePath":"desk.emits.greeted","sinkPath":"desk.emits.received","leaseMs":30000}',
    },
    "unsubscribe": {
        "profile": mx.MXENV1, "kind": "Unsub", "toRealm": HOME,
        "toPath": "_federation.accepts.unsubscribe", "fromRealm": PEER, "replyRealm": PEER,
        "replyPath": "desk.accepts.reply", "msgId": "m-5", "correlationId": "c-5", "body": '{"id":"l-1"}',
    },
    "result": {
        "profile": mx.MXENV1, "kind": "Result", "toRealm": PEER, "toPath": "desk.accepts.reply",
        "fromRealm": HOME, "fromPath": "desk.accepts.greet", "msgId": "m-6", "correlationId": "c-1",
        "timestamp": TIME, "body": BODY,
    },
    "nack": {
        "profile": mx.MXENV1, "kind": "Nack", "toRealm": PEER, "toPath": "desk.accepts.reply",
        "fromRealm": HOME, "fromPath": "desk.accepts.greet", "msgId": "m-7", "correlationId": "c-1",
        "error": {"code": "MX.EDGE.RATE_LIMITED", "message": "too many", "details": '{"retryMs": 250}'},
    },
    "legacy command with all fields": {
        "profile": mx.MATRIX3, "kind": "Cmd", "fromRealm": PEER, "toRealm": HOME,
        "fromPath": "desk.accepts.reply", "toPath": "shop/desk.accepts.greet", "replyRealm": PEER,
        "replyPath": "desk.accepts.reply", "correlationId": "c-8", "timestamp": TIME, "ttlMs": 5000,
        "msgId": "m-8", "principal": '"ada"', "body": BODY,
    },
    "legacy command with required fields only": {
        "profile": mx.MATRIX3, "kind": "Cmd", "fromRealm": "matrix-3", "toPath": "desk.accepts.greet",
        "correlationId": "c-9",
    },
    "legacy event": {
        "profile": mx.MATRIX3, "kind": "Evt", "fromRealm": "matrix-3", "toPath": "desk.emits.greeted",
        "correlationId": "c-10", "body": "[]",
    },
    "legacy reply": {
        "profile": mx.MATRIX3, "kind": "Result", "correlationId": "c-8", "fromRealm": HOME, "body": BODY,
        "timestamp": TIME,
    },
    "legacy error reply": {
        "profile": mx.MATRIX3, "kind": "Nack", "correlationId": "c-8", "fromRealm": HOME,
        "error": {"code": "desk.CLOSED", "message": "come back tomorrow"},
    },
}  # fmt: skip

# Alternative encodings that older realms produce, each with its expected fields.
VARIANTS = {
    "params is an alias of body": (
        '{"fromRealm":"matrix-3","toPath":"desk.accepts.greet","correlationId":"c","params":{"a":1}}',
        {"profile": mx.MATRIX3, "kind": "Cmd", "toPath": "desk.accepts.greet", "fromRealm": "matrix-3",
         "correlationId": "c", "body": '{"a":1}'},
    ),
    "payload is an alias of body": (
        ' {"payload": 7 , "toPath":"desk.accepts.greet","fromRealm":"matrix-3","correlationId":"c"} ',
        {"profile": mx.MATRIX3, "kind": "Cmd", "toPath": "desk.accepts.greet", "fromRealm": "matrix-3",
         "correlationId": "c", "body": "7"},
    ),
    "result is an alias of body": (
        '{"correlationId":"c","ok":true,"result":null}',
        {"profile": mx.MATRIX3, "kind": "Result", "correlationId": "c", "body": "null"},
    ),
    "unknown fields are ignored": (
        '{"x9":1,"msgType":"Evt","to":{"realm":"acme.com","path":"a.emits.b","x9":2},'
        '"from":{"realm":"p","x9":3},"msgId":"m"}',
        {"profile": mx.MXENV1, "kind": "Evt", "toRealm": "acme.com", "toPath": "a.emits.b", "fromRealm": "p",
         "msgId": "m"},
    ),
}  # fmt: skip

INVALID_ENVELOPES = {
    "duplicate key": '{"msgType":"Evt","msgType":"Cmd","to":{"realm":"a","path":"a.emits.b"},"from":{"realm":"p"},"msgId":"m"}',
    "duplicate key in to": '{"msgType":"Evt","to":{"realm":"a","realm":"b","path":"a.emits.b"},"from":{"realm":"p"},"msgId":"m"}',
    "duplicate key in error": '{"correlationId":"c","ok":false,"error":{"code":"a","code":"b","message":""}}',
    "both body and params": '{"fromRealm":"p","toPath":"a.accepts.b","correlationId":"c","body":1,"params":2}',
    "unpaired surrogate": '{"correlationId":"c","ok":true,"body":"\\ud800"}',
    "trailing data": '{"correlationId":"c","ok":true} x',
    "byte-order mark": '\ufeff{"correlationId":"c","ok":true}',
    "NaN": '{"correlationId":"c","ok":true,"body":NaN}',
    "nesting too deep": '{"correlationId":"c","ok":true,"body":' + "[" * 129 + "]" * 129 + "}",
    "not an envelope": '{"hello":"world"}',
    "array": "[]",
    "empty input": "",
    "unknown msgType": '{"msgType":"Ask","to":{"realm":"a","path":"a.accepts.b"},"from":{"realm":"p"},"msgId":"m"}',
    "request without correlationId": '{"fromRealm":"p","toPath":"a.accepts.b"}',
}

REALMS = ["acme.com", "matrix-3", "flowpad-demo.tab-01", "été.example", "a~b_c", "x+y"]

ADDRESSES = [
    "matrix://acme.com/desk.accepts.greet",
    "MATRIX://acme.com/shop/eu/desk.till.accepts.pay",
    "matrix://acme.com/shop/-/desk/till/accepts/pay",
    "matrix://acme.com/-/desk/emits/greeted",
    "matrix://acme.com/v1.2/desk.emits.gr%C3%BCn",
]

INVALID_ADDRESSES = [
    "http://acme.com/desk.accepts.greet",
    "matrix://acme.com",
    "matrix://acme.com/",
    "matrix://acme.com//desk.accepts.greet",
    "matrix://ada@acme.com/desk.accepts.greet",
    "matrix://acme.com:80/desk.accepts.greet",
    "matrix://acme.com/desk.accepts.greet?x=1",
    "matrix://acme.com/desk.accepts.greet#x",
    "matrix://acme.com/desk.asks.greet",
    "matrix://acme.com/greet",
    "matrix://acme.com/a%2Fb/desk.accepts.greet",
    "matrix://acme.com/desk%2Ex.accepts.greet",
    "matrix://acme.com/desk.accepts.%zz",
]


def address(text):
    realm, mounts, component, plane, message = mx.parse_uri(text)
    return {
        "text": text, "realm": realm, "mounts": mounts, "component": component, "plane": plane,
        "message": message, "path": mx.path_of(text)[1],
    }  # fmt: skip


def build_vectors():
    envelopes = [{"name": n, "bytes": mx.write(s).decode(), "says": s} for n, s in ENVELOPES.items()]
    envelopes += [{"name": n, "bytes": text, "says": fields} for n, (text, fields) in VARIANTS.items()]
    for envelope in envelopes:
        assert mx.read(envelope["bytes"].encode()) == envelope["says"], envelope["name"]
    for text in INVALID_ENVELOPES.values():
        assert is_rejected(lambda text=text: mx.read(text.encode())), text
    for text in INVALID_ADDRESSES:
        assert is_rejected(lambda text=text: mx.parse_uri(text)), text
    return {
        "protocol": "§8",
        "envelopes": envelopes,
        "refused": [{"name": name, "bytes": text} for name, text in INVALID_ENVELOPES.items()],
        "mailboxes": [
            {"realm": r, "legacy": mx.mailbox(r, mx.MATRIX3), "mxenv1": mx.mailbox(r, mx.MXENV1)} for r in REALMS
        ],
        "addresses": [address(text) for text in ADDRESSES],
        "noAddresses": INVALID_ADDRESSES,
    }


def is_rejected(decode):
    try:
        decode()
    except mx.DecodeError:
        return True
    return False


def to_json():
    return json.dumps(build_vectors(), ensure_ascii=False, indent=1)
