"""The exceptions that the broker raises, and those that handlers raise."""

import json
from contextlib import suppress
from typing import Any


class _Picklable(Exception):
    """Lets a process pool return an exception whose constructor takes more than the message."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _restore, (type(self), self.args), self.__dict__


def _restore(cls: type[Exception], args: tuple[Any, ...]) -> Exception:
    return cls.__new__(cls, *args)


class MeshError(_Picklable):
    """An operation of the broker has failed. `docs/reference/runtime.md` in the repository lists each `kind`."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class DeniedError(MeshError):
    """The manifest or the broker does not allow the operation."""


class NoRespondersError(MeshError):
    """No process is serving the tool."""


class TimedOutError(MeshError):
    """No confirmation or reply arrived in time. The operation may have taken effect."""


class TooLargeError(MeshError):
    """The payload exceeds the broker's limit."""


class RuntimeExitedError(MeshError):
    """`mesh runtime` did not start or has died. The operation may have taken effect."""


class ToolFailedError(MeshError):
    """The tool replied with `failure`."""

    def __init__(self, message: str, failure: "ToolFailure") -> None:
        super().__init__("tool_failed", message)
        self.failure = failure


class ToolFailure(_Picklable):
    """Raised by a tool handler, to reply with a machine-readable code such as `UNKNOWN_ARTICLE`."""

    def __init__(self, code: str, message: str, details: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


class Reject(Exception):
    """Raised by an event handler, to dead-letter the event without retrying it."""


class Retry(_Picklable):
    """Raised by an event handler, to use an attempt and retry after `delay` seconds, at most 900."""

    def __init__(self, message: str, delay: float) -> None:
        super().__init__(message)
        self.delay = delay


_CLASSES: dict[str, type[MeshError]] = {
    "denied": DeniedError,
    "no_responders": NoRespondersError,
    "timed_out": TimedOutError,
    "too_large": TooLargeError,
}


def from_response(error: dict[str, Any]) -> MeshError:
    """Converts a JSON-RPC error object."""
    if failure := error["data"].get("failure"):
        cause = ToolFailure(failure["code"], failure["message"])
        # Another module wrote the details, and may have exceeded the limits of Python's parser.
        with suppress(ValueError, RecursionError):
            cause.details = json.loads(failure["details"] or "null")
        return ToolFailedError(error["message"], cause)
    kind = error["data"]["kind"]
    return _CLASSES.get(kind, MeshError)(kind, error["message"])
