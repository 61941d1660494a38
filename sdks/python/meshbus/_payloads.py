"""Converts between JSON text and Python values, including dataclasses and pydantic models."""

import dataclasses
import functools
import json
import math
import re
from collections.abc import Callable, Collection, Iterator
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from ._errors import MeshError
from ._types import RawJson

# Takes parsed JSON and its path, such as `data.lines[0]`, and returns the checked value.
Converter = Callable[[Any, str], Any]


class Undecodable(Exception):
    """The payload does not have the handler's type. The message names the field."""


class _Number(float):
    """A JSON number that keeps its digits, for a `Decimal`."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        """pydantic makes a `Decimal` from this."""
        return self.text


def encode(value: object) -> str:
    if isinstance(value, RawJson):
        return value.text
    try:
        text = _dump_model(value) or _ENCODER.encode(value)
        if _CONVERTED_KEY.search(text):
            json.loads(text, object_pairs_hook=_refuse_repeated_key)
        return text
    except (TypeError, ValueError, RecursionError) as error:
        raise MeshError("invalid", f"cannot serialise the payload: {error}") from error


def _dump_model(value: Any) -> str | None:
    """Serialises a pydantic model. Returns None for any other value."""
    if not hasattr(value, "__pydantic_validator__"):
        return None
    adapter = _adapter(value.__class__)
    # Validation expects the aliases, so this lets the receiver use the same model.
    text: str = adapter.dump_json(value, by_alias=True).decode()
    if "null" in text or "*" in text:
        _refuse_lost_value(adapter.dump_python(value, by_alias=True), json.loads(text))
    return text


_MASK = "*" * 10


def _refuse_lost_value(original: Any, sent: object) -> None:
    """pydantic writes NaN and infinity as `null`, and a secret as asterisks."""
    if isinstance(original, Iterator):
        # Serialising has consumed it, so a real `None` looks like a lost value.
        if _has_placeholder(sent):
            raise ValueError("an `Iterable` field has None, NaN or a secret; declare it as a `list`")
    elif isinstance(sent, dict | list):
        if isinstance(original, dict) and isinstance(sent, dict):
            original, sent = [*original, *original.values()], [*sent, *sent.values()]
        # The comparison is quick, and most parts of a payload are equal.
        if isinstance(original, Collection) and original != sent:
            for pair in zip(original, sent, strict=False):
                _refuse_lost_value(*pair)
    elif sent is None and isinstance(original, float) and not math.isfinite(original):
        raise ValueError(f"JSON has no {original}")
    elif hasattr(original, "get_secret_value") and sent in (str(original) or _MASK, _MASK):
        raise ValueError(f"a {type(original).__name__} would be sent as asterisks; pass its `get_secret_value()`")


def _has_placeholder(sent: object) -> bool:
    if isinstance(sent, dict):
        sent = [*sent, *sent.values()]
    return any(map(_has_placeholder, sent)) if isinstance(sent, list) else sent in (None, _MASK)


def _refuse_repeated_key(members: list[tuple[str, object]]) -> None:
    if len(dict(members)) < len(members):
        raise ValueError('two keys of a dict have the same text, as 1 and "1" do')


def _to_json(value: Any) -> object:
    if text := _dump_model(value):
        return json.loads(text)
    if dataclasses.is_dataclass(value) and not isinstance(value, RawJson):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    raise TypeError(f"JSON has no {type(value).__name__}")


# Matches a key that may have been a number, a bool or None.
_CONVERTED_KEY = re.compile(r'"(?:[-\d][-+.e\d]*|true|false|null)":')
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_json)


def decoder(annotation: Any, root: str) -> Callable[[str], Any]:
    """Returns a function that checks JSON text against a type. `root` starts the paths in its errors."""
    if is_pydantic(annotation):
        validate = _pydantic(annotation)
        return lambda text: validate(text, root)
    known: dict[Any, Converter] = {}
    convert = _converter(annotation, known)
    parse = json.JSONDecoder(parse_float=_Number if Decimal in known else float).decode

    def decode(text: str) -> Any:
        try:
            value = parse(text)
        except (ValueError, RecursionError):
            raise Undecodable(f"{root}: exceeds the limits of Python's JSON parser") from None
        return convert(value, root)

    return decode


def _converter(annotation: Any, known: dict[Any, Converter]) -> Converter:
    """`known` holds the converters of the scalars so far, and of the dataclasses, which may be recursive."""
    origin: Any = get_origin(annotation) or annotation
    arguments = get_args(annotation)
    if is_pydantic(annotation):
        validate = _pydantic(annotation)
        if not _has_decimal(_adapter_of(annotation)):
            return lambda value, path: validate(json.dumps(value), path)
        known.setdefault(Decimal, _scalar(*_SCALARS[Decimal]))
        return lambda value, path: validate(_with_digits(value), path)
    if origin in (Any, object):
        return lambda value, _: value
    if origin in _SCALARS:
        return known.setdefault(origin, _scalar(*_SCALARS[origin]))
    if origin is Literal:
        values = [it.value if isinstance(it, Enum) else it for it in arguments]
        return _choice(values, lambda value: arguments[values.index(value)])
    if isinstance(origin, type) and issubclass(origin, Enum):
        return _choice([member.value for member in annotation], annotation)
    if origin in (Union, UnionType):
        return _union([_converter(member, known) for member in arguments if member is not NoneType], arguments)
    if origin is list or (origin is tuple and arguments[1:] == (...,)):
        item = _converter(arguments[0] if arguments else Any, known)
        array = _scalar("an array", (list,), enumerate)
        return lambda value, path: origin(item(it, f"{path}[{index}]") for index, it in array(value, path))
    if origin is dict and arguments[:1] in ((), (str,)):
        item = _converter(arguments[1] if arguments else Any, known)
        return lambda value, path: {key: item(it, f"{path}.{key}") for key, it in _object(value, path).items()}
    if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
        return known.get(annotation) or _dataclass(annotation, known)
    raise MeshError("invalid", f"cannot check a payload against {annotation}; put it in a pydantic model")


def _scalar(expected: str, types: tuple[type, ...], parse: Callable[[Any], Any]) -> Converter:
    def convert(value: Any, path: str) -> Any:
        # `isinstance` would accept a bool as an int.
        if type(value) in types:
            try:
                return parse(value)
            except (ValueError, ArithmeticError):
                pass
        raise Undecodable(f"{path}: expected {expected}")

    return convert


def _finite(number: float | Decimal) -> float | Decimal:
    if not math.isfinite(number):
        raise ValueError
    return number


def _integer(number: int | float) -> int:
    # Python writes `4 / 2` as 2.0. A larger float may have been rounded.
    if isinstance(number, float) and not (number.is_integer() and abs(number) < 2**53):
        raise ValueError
    return int(number)


_NUMBERS = (int, float, _Number)
_SCALARS: dict[object, tuple[str, tuple[type, ...], Callable[[Any], Any]]] = {
    str: ("a string", (str,), str),
    bool: ("true or false", (bool,), bool),
    int: ("an integer", _NUMBERS, _integer),
    float: ("a number", _NUMBERS, lambda value: _finite(float(value))),
    Decimal: ("a decimal number", (str, *_NUMBERS), lambda value: _finite(Decimal(getattr(value, "text", value)))),
    UUID: ("a UUID", (str,), UUID),
    datetime: ("an ISO 8601 date and time", (str,), datetime.fromisoformat),
    date: ("an ISO 8601 date", (str,), date.fromisoformat),
    time: ("an ISO 8601 time", (str,), time.fromisoformat),
}
_object = _scalar("an object", (dict,), lambda value: value)


def _choice(values: list[Any], parse: Callable[[Any], Any]) -> Converter:
    return _scalar(f"one of {values}", tuple(type(value) for value in values), parse)


def _union(members: list[Converter], types: tuple[Any, ...]) -> Converter:
    def convert(value: Any, path: str) -> Any:
        if value is None and NoneType in types:
            return None
        matches = []
        errors = []
        for member in members:
            try:
                matches.append(member(value, path))
            except Undecodable as error:
                errors.append(str(error))
        if not matches:
            raise Undecodable(", or ".join(errors))
        return max(matches, key=lambda match: _retained(match, value))

    return convert


def _retained(match: Any, value: Any) -> int:
    """Ranks the members of a union by how much of `value` they keep. Each ignores the fields of the others."""
    if dataclasses.is_dataclass(match):
        match = {field.name: getattr(match, field.name, None) for field in dataclasses.fields(match)}
    if isinstance(match, dict) and isinstance(value, dict):
        return sum(1 + _retained(match[key], value[key]) for key in match.keys() & value.keys())
    if isinstance(match, list | tuple) and isinstance(value, list):
        return sum(map(_retained, match, value))
    return type(match) is type(value)


def _dataclass(cls: Any, known: dict[Any, Converter]) -> Converter:
    def convert(value: Any, path: str) -> Any:
        given = _object(value, path)
        for name in required:
            if name not in given:
                raise Undecodable(f"{path}.{name}: missing")
        # Unknown fields are ignored, so that an emitter can add one first.
        checked = {name: field(given[name], f"{path}.{name}") for name, field in converters.items() if name in given}
        try:
            return cls(**checked)
        except ValueError as error:
            raise Undecodable(f"{path}: {error}") from None

    known[cls] = convert
    hints = get_type_hints(cls, include_extras=True)
    required = required_fields(cls)
    converters = {field.name: _converter(hints[field.name], known) for field in dataclasses.fields(cls) if field.init}
    return convert


def required_fields(cls: Any) -> list[str]:
    fields = dataclasses.fields(cls)
    return [
        field.name for field in fields if field.init and field.default is field.default_factory is dataclasses.MISSING
    ]


def is_pydantic(annotation: Any) -> bool:
    """Returns whether a type contains a pydantic model or constraint, as `list[Order]` may."""
    is_constraint = type(annotation).__module__.startswith("pydantic.")
    return is_constraint or hasattr(annotation, "__pydantic_validator__") or any(map(is_pydantic, get_args(annotation)))


def _adapter_of(annotation: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(annotation)


# Not every annotation is hashable, but a model's class is.
_adapter = functools.lru_cache(maxsize=1024)(_adapter_of)


def _has_decimal(adapter: Any) -> bool:
    return "'type': 'decimal'" in repr(adapter.core_schema)


def _with_digits(value: object) -> str:
    """Like `json.dumps`, but writes each `_Number` as it was read."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{json.dumps(key)}:{_with_digits(it)}" for key, it in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_with_digits, value)) + "]"
    return value.text if isinstance(value, _Number) else json.dumps(value)


# Matches each number that a float may not hold exactly, and some text in strings.
_LONG_NUMBER = re.compile(r'(?<![\w."])(?:[\d.]{17}|[\d.]+[eE]-?\d{3})')


def _pydantic(annotation: Any) -> Callable[[str, str], Any]:
    from pydantic import ValidationError

    adapter = _adapter_of(annotation)
    has_decimal = _has_decimal(adapter)

    def validate(text: str, path: str) -> Any:
        try:
            value = adapter.validate_json(text)
            # pydantic's parser reads a `Decimal` through a float. It has checked the types; this adds the digits.
            if has_decimal and _LONG_NUMBER.search(text):
                return adapter.validate_python(json.loads(text, parse_float=_Number), strict=False)
            return value
        except ValidationError as error:
            first = error.errors()[0]
            field = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in first["loc"])
            raise Undecodable(f"{path}{field}: {first['msg']}") from None

    return validate
