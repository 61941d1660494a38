"""Describes a payload's type as a JSON Schema, for the manifest.

pydantic exports its own models. The other types are those that `_payloads.py` checks, which needs no library.
"""

import dataclasses
import re
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from urllib.parse import quote
from uuid import UUID

from ._payloads import is_pydantic, required_fields
from ._types import RawJson

Schema = dict[str, Any]
# pydantic's terms for a payload that the module receives, and for one that it sends.
Mode = Literal["validation", "serialization"]

_SIMPLE: dict[object, Schema] = {
    Any: {},
    object: {},
    RawJson: {},
    None: {"type": "null"},
    NoneType: {"type": "null"},
    str: {"type": "string"},
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    Decimal: {"type": ["string", "number"]},
    UUID: {"type": "string", "format": "uuid"},
    datetime: {"type": "string", "format": "date-time"},
    date: {"type": "string", "format": "date"},
    time: {"type": "string", "format": "time"},
}

# The parts of pydantic's core schema that accept or produce fields under further names.
_RESHAPING = re.compile(r"'(function-(before|wrap|plain)|computed-field|validate_by_name)'|'validation_alias': \[")


def json_schema(root: Any, mode: Mode, *, is_exhaustive: bool = False) -> Schema:
    """Raises an exception if the type cannot be described.

    With `is_exhaustive`, a model that can have other fields in its JSON than in its schema is left undescribed.
    """
    # Where each dataclass was first described, because it may contain itself.
    locations: dict[object, str] = {}

    def describe(annotation: Any, location: str) -> Schema:
        origin: Any = get_origin(annotation) or annotation
        arguments = get_args(annotation)
        if is_pydantic(annotation):
            from pydantic import TypeAdapter

            adapter = TypeAdapter[Any](annotation)
            if is_exhaustive and _RESHAPING.search(repr(adapter.core_schema)):
                return {}
            return adapter.json_schema(mode=mode, ref_template=f"{location}/$defs/{{model}}")
        if origin in _SIMPLE:
            return _SIMPLE[origin]
        if origin is Literal or (isinstance(origin, type) and issubclass(origin, Enum)):
            return {"enum": list(arguments or annotation)}
        if origin in (Union, UnionType):
            return {"anyOf": [describe(it, f"{location}/anyOf/{index}") for index, it in enumerate(arguments)]}
        if origin is list or (origin is tuple and arguments[1:] == (...,)):
            return {"type": "array", "items": describe(arguments[0] if arguments else Any, f"{location}/items")}
        if origin is dict:
            values = describe(arguments[1] if arguments else Any, f"{location}/additionalProperties")
            return {"type": "object", "additionalProperties": values}
        if not dataclasses.is_dataclass(annotation):
            raise TypeError(f"cannot describe {annotation}; put it in a pydantic model")
        if annotation in locations:
            return {"$ref": locations[annotation]}
        locations[annotation] = location
        hints = get_type_hints(annotation, include_extras=True)
        names = [field.name for field in dataclasses.fields(annotation) if field.init or mode == "serialization"]
        properties = {name: describe(hints[name], f"{location}/properties/{quote(name)}") for name in names}
        return {"type": "object", "properties": properties, "required": required_fields(annotation)}

    return describe(root, "#")
