"""A module's connection to the mesh."""

import asyncio
import dataclasses
import functools
import inspect
import json
import logging
import math
import os
import re
import signal
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, NamedTuple, NoReturn, Self, TypeVar

from ._errors import MeshError, Reject, Retry, ToolFailure
from ._runtime import Message, Runtime
from ._types import Context, Event, EventHandler, Health, Published, RawJson, Subscription, ToolCall, ToolHandler

PROTOCOL = 1
MAX_ERROR_LENGTH = 4096

T = TypeVar("T")
logger = logging.getLogger("mesh_sdk")
# Threads start on demand, and the runtime limits the number of handlers.
_threads = ThreadPoolExecutor(max_workers=sys.maxsize, thread_name_prefix="mesh")
_brokers: weakref.WeakSet["Broker"] = weakref.WeakSet()


def _after_fork() -> None:
    for broker in _brokers:
        broker._detach_after_fork()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)


class _Run(NamedTuple):
    """The handler on whose behalf a task or a thread is running."""

    id: int | None
    context: Context


async def connect(
    manifest: str | os.PathLike[str],
    *,
    wait: bool = True,
    concurrency: int | None = None,
    publish_timeout: float | None = None,
    grace: float = 10,
    env: Mapping[str, str] | None = None,
) -> "Broker":
    """Starts `mesh runtime`, and connects as the module that the file `manifest` describes.

    The broker comes from `MESH_CREDENTIAL`, or else from `MESH_URL`. Under a host, the applied
    manifest in `MESH_MANIFEST` takes the place of `manifest`.

        async with await connect("stock.toml") as broker:
            ...

    Args:
        wait: Whether `connect`, `subscribe` and `handle` wait for an unreachable broker.
        concurrency: The number of concurrent event handlers, and of handlers for each tool. Default: 16.
        publish_timeout: For how many seconds `publish` keeps retrying. Default: 20.
        grace: For how many seconds a cancelled handler may keep running before this process is ended.
        env: Variables to use instead of this process's, such as `MESH_URL` or `MESH_BIN`.

    Raises:
        MeshError: `mesh` is missing, the manifest or the credential is invalid, or the broker refuses the login.
    """
    params = {
        "protocol": PROTOCOL,
        "processId": os.getpid(),
        "manifest": os.fspath(manifest),
        "wait": wait,
        "concurrency": concurrency,
        "publishTimeoutMs": _millis(publish_timeout),
        "graceMs": _millis(grace),
    }
    runtime = await Runtime.start({**os.environ, **(env or {})})
    broker = Broker(runtime, grace)
    try:
        identity = await runtime.request("initialize", params)
    except BaseException:
        runtime.end()
        await asyncio.wait([broker._reader])
        raise
    broker.node = identity["node"]
    broker.module = identity["module"]
    return broker


class Broker:
    """A module's connection, as `connect` returns it. `async with` closes it. Each method can raise `MeshError`."""

    node: str = ""
    """The node in the credential."""
    module: str = ""
    """The module in the credential."""

    def __init__(self, runtime: Runtime, grace: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._runtime = runtime
        self._grace = grace
        # The runtime refers to a handler by its index.
        self._handlers: list[Callable[[Any], object]] = []
        # The running handlers, by the ID of the runtime's request.
        self._runs: dict[int, asyncio.Task[object]] = {}
        self._current_run = ContextVar("current_run", default=_Run(None, Context()))
        # The signals that `run` is handling.
        self._signals: list[signal.Signals] = []
        self._closing: asyncio.Task[None] | None = None
        self._reader = asyncio.create_task(self._read())
        _brokers.add(self)

    async def publish(
        self,
        event: str,
        data: object,
        *,
        id: str | None = None,
        schema: str | None = None,
        context: Context | None = None,
    ) -> Published:
        """Publishes one of the manifest's `emits`, and waits until the broker has stored it.

            await broker.publish("order.placed", {"id": 7})

        Consumers handle each `id` of a module once. In an event handler, the default is derived from the handled
        event and `data`, so a retry that publishes the same data causes no duplicate. Elsewhere it is random.
        `context` overrides what is inherited from the running handler.

        Raises:
            MeshError: After `timed_out`, `disconnected`, `no_quorum`, `full` or `runtime`, the event may be stored.
        """
        params = {"event": event, "body": _encode(data), "id": id, "schema": schema, "context": self._inherit(context)}
        return _build(Published, await self._runtime.request("publish", params))

    async def subscribe(self, pattern: str, handler: EventHandler, *, ordered_by: str | None = None) -> None:
        """Handles the events that match a pattern, such as `shop.order.placed`, `shop.order.*` or `shop.>`.

            await broker.subscribe("shop.order.placed", reserve, ordered_by="/customer/id")

        If the handler raises an exception or times out, the event is retried with backoff and finally dead-lettered.
        `Reject` and `Retry` change that. `ordered_by` is a JSON pointer to a key: events with the same key are handled
        one at a time, in order. It requires `ordered = true` under `[delivery]` in the manifest.
        """
        await self.subscribe_all([Subscription(pattern, handler, ordered_by)])

    async def subscribe_all(self, subscriptions: Iterable[Subscription]) -> None:
        """Registers several handlers at the same instant.

            await broker.subscribe_all([Subscription("shop.>", audit), Subscription("shop.order.placed", reserve)])

        Use it for overlapping patterns, because a later handler misses the events that an earlier one has handled.
        """
        entries = [
            {"pattern": entry.pattern, "orderedBy": entry.ordered_by, "handler": self._register(entry.handler)}
            for entry in subscriptions
        ]
        await self._runtime.request("subscribe", {"subscriptions": entries})

    async def request(self, tool: str, input: object, *, timeout: float = 30, context: Context | None = None) -> Any:
        """Calls one of the manifest's `calls`, and returns its output. `timeout` is in seconds.

            lamps = await broker.request("stock.count", {"article": "lamp"})

        A call is never retried. Expect `DeniedError`, `NoRespondersError`, `TimedOutError`, `TooLargeError` and
        `ToolFailedError`.
        """
        return json.loads(await self.request_json(tool, input, timeout=timeout, context=context))

    async def request_json(
        self, tool: str, input: object, *, timeout: float = 30, context: Context | None = None
    ) -> str:
        """Like `request`, but returns the output as JSON text."""
        params = {"tool": tool, "body": _encode(input), "timeoutMs": _millis(timeout), "context": self._inherit(context)}
        output: str = (await self._runtime.request("request", params))["body"]
        return output

    async def handle(self, tool: str, handler: ToolHandler) -> None:
        """Serves one of the manifest's `tools`.

            await broker.handle("count", count)

        The handler returns the output, or raises `ToolFailure`. It must validate its input. It is cancelled when the
        caller's timeout expires.
        """
        await self._runtime.request("handle", {"tool": tool, "handler": self._register(handler)})

    async def health(self) -> Health:
        """Returns the current state, without network traffic."""
        return _build(Health, await self._runtime.request("health", {}))

    async def run(self, timeout: float = 8) -> None:
        """Waits for SIGTERM or Ctrl-C, and then closes. It raises `RuntimeExitedError` if the runtime dies first."""
        # On Windows, Ctrl-C cancels the main task instead.
        self._signals = [] if sys.platform == "win32" else [signal.SIGTERM, signal.SIGINT]
        for number in self._signals:
            self._loop.add_signal_handler(number, self._start_closing, timeout)
        try:
            reason = await asyncio.shield(self._reader)
        finally:
            while self._signals:
                self._loop.remove_signal_handler(self._signals.pop())
        await self.close()
        if reason.kind != "closed":
            raise reason.with_traceback(None)

    async def close(self, timeout: float = 8) -> None:
        """Stops receiving, waits for running handlers, and disconnects. In a handler, this only starts to close.

        Handlers are cancelled after `timeout` seconds, and their events are redelivered without using an attempt.
        """
        if self._current_run.get().id in self._runs:
            # Closing waits for the handlers, so a handler cannot wait for it.
            self._loop.call_soon_threadsafe(self._start_closing, timeout)
        else:
            await asyncio.shield(self._start_closing(timeout))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _start_closing(self, timeout: float) -> asyncio.Task[None]:
        self._closing = self._closing or asyncio.create_task(self._close(timeout))
        return self._closing

    async def _close(self, timeout: float) -> None:
        # Publishes that have been started get their share of the timeout first.
        deadline = self._loop.time() + timeout
        if self._runtime.unconfirmed:
            await asyncio.wait(self._runtime.unconfirmed, timeout=timeout)
        # This fails only if the reader has stopped, which reports the reason.
        with suppress(MeshError):
            await self._runtime.request("close", {"timeoutMs": _millis(deadline - self._loop.time())})
            self._runtime.end()
        await asyncio.wait([self._reader])

    def _register(self, handler: Callable[[Any], object]) -> int:
        if not callable(handler):
            raise MeshError("invalid", "the handler is not a function")
        self._handlers.append(handler)
        return len(self._handlers) - 1

    def _inherit(self, explicit: Context | None) -> Context:
        return self._current_run.get().context | (explicit or {})

    async def _read(self) -> MeshError:
        """Serves the runtime until it exits or the event loop shuts down."""
        try:
            reason = await self._runtime.read(self._receive)
            if reason.kind != "closed" and self.module:
                logger.error("%s", reason)
                # An application that has not noticed would keep running without receiving anything.
                self._loop.call_later(self._grace, lambda: self._closing or _exit(str(reason)))
            return reason
        finally:
            # The broker redelivers the handlers' events once the runtime has gone, so they must stop first.
            if self._runs:
                for task in self._runs.values():
                    task.cancel()
                self._loop.call_later(self._grace, lambda: self._runs and _exit("a cancelled handler has not stopped"))
                await asyncio.wait(self._runs.values())
            self._runtime.end()

    def _detach_after_fork(self) -> None:
        """Keeps a child, such as a `multiprocessing` worker, from blocking or starting the parent's shutdown."""
        self._runtime.detach_after_fork()
        for number in self._signals:
            signal.set_wakeup_fd(-1)
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)

    def _receive(self, message: Message) -> None:
        params = message["params"]
        match message["method"]:
            case "event":
                self._start_handler(message, _build(Event, params | {"json": params["body"]}), _event_result)
            case "call":
                timeout = params["timeoutMs"] and params["timeoutMs"] / 1000
                call = ToolCall(params["body"], params["caller"], timeout, params["context"])
                self._start_handler(message, call, _call_result)
            case "cancel" if task := self._runs.get(params["id"]):
                task.cancel()
            case "exit":
                _exit(params["message"])

    def _start_handler(
        self, request: Message, received: Event | ToolCall, to_result: Callable[[object, BaseException | None], Message]
    ) -> None:
        async def run() -> object:
            self._current_run.set(_Run(request["id"], received.context))
            return await _call(self._handlers[request["params"]["handler"]], received)

        # A callback also runs for a task that is cancelled before its first step.
        def respond(task: asyncio.Task[object]) -> None:
            del self._runs[request["id"]]
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, (Reject, Retry, ToolFailure, asyncio.CancelledError)):
                logger.error("a handler failed", exc_info=error)
            try:
                self._runtime.respond(request["id"], to_result(task.result() if error is None else None, error))
            except Exception as unsendable:
                logger.error("cannot send a handler's result: %s", unsendable)
                self._runtime.respond(request["id"], to_result(None, unsendable))

        self._runs[request["id"]] = asyncio.create_task(run())
        self._runs[request["id"]].add_done_callback(respond)


async def _call(handler: Callable[[Any], object], received: object) -> object:
    """Runs an async function, or a plain function in a thread."""
    if inspect.iscoroutinefunction(handler):
        return await handler(received)
    thread = asyncio.wrap_future(_threads.submit(copy_context().run, handler, received))
    try:
        output = await asyncio.shield(thread)
    except asyncio.CancelledError:
        # A thread cannot be cancelled, and the handler has not stopped until it returns.
        while not thread.done():
            with suppress(asyncio.CancelledError, Exception):
                await asyncio.shield(thread)
        raise
    # A lambda can return a coroutine.
    return await output if inspect.isawaitable(output) else output


def _event_result(_: object, error: BaseException | None) -> Message:
    if error is None:
        return {"outcome": "succeeded"}
    outcome = "rejected" if isinstance(error, Reject) else "failed"
    delay = _millis(error.delay) if isinstance(error, Retry) else None
    return {"outcome": outcome, "message": _describe(error), "delayMs": delay}


def _call_result(output: object, error: BaseException | None) -> Message:
    if error is None:
        return {"body": _encode(output)}
    if isinstance(error, ToolFailure):
        details = None if error.details is None else _encode(error.details)
        return {"failure": {"code": error.code, "message": _describe(error), "details": details}}
    code = "MESH.HANDLER_FAILED" if isinstance(error, MeshError) else "MESH.HANDLER_PANICKED"
    return {"failure": {"code": code, "message": _describe(error)}}


def _describe(error: BaseException) -> str:
    """Returns an exception's message as valid Unicode of a limited length."""
    is_self_explanatory = isinstance(error, (Reject, Retry, ToolFailure, MeshError))
    message = str(error) if is_self_explanatory else f"{type(error).__name__}: {error}"
    return message[:MAX_ERROR_LENGTH].encode(errors="replace").decode()


def _encode(value: object) -> str:
    if isinstance(value, RawJson):
        return value.text
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError) as error:
        raise MeshError("invalid", f"cannot serialise the payload: {error}") from error


def _millis(seconds: float | None) -> int | None:
    return None if seconds is None else math.ceil(min(max(seconds * 1000, 0), 2**32 - 1))


@functools.cache
def _wire_names(cls: Any) -> list[str]:
    return [re.sub("_(.)", lambda match: match[1].upper(), field.name) for field in dataclasses.fields(cls)]


def _build(cls: Callable[..., T], fields: Message) -> T:
    """Builds a dataclass from camelCase fields, and ignores those of newer runtimes."""
    return cls(*(fields[name] for name in _wire_names(cls)))


def _exit(reason: str) -> NoReturn:
    """Ends the process, which is the only way to stop a handler that ignores its cancellation."""
    logger.critical("exiting, because %s", reason)
    os._exit(1)
