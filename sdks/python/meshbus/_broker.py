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
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from contextvars import ContextVar, copy_context
from types import FrameType
from typing import Any, NoReturn, Self, TypedDict, TypeVar, Unpack, cast

from ._errors import MeshError, Reject, Retry, ToolFailure
from ._payloads import Undecodable, encode
from ._runtime import Message, Runtime
from ._statements import (
    OutboxOptions,
    Statement,
    inbox_statement,
    long_millis,
    outbox_params,
    require_postgres,
    to_statement,
)
from ._tracing import span
from ._types import (
    BatchSubscription,
    Context,
    Event,
    EventHandler,
    Health,
    Published,
    Subscription,
    ToolCall,
    ToolHandler,
)

PROTOCOL = 4
DEFAULT_GRACE = 10
MAX_ERROR_LENGTH = 4096
# A wrapper such as `uv run` may pass on a Ctrl-C that this process has also received, within this many seconds.
REPEATED_SIGNAL = 0.5

_DELIBERATE = (Reject, Retry, ToolFailure, Undecodable)
_YIELDS = "a handler cannot contain `yield`, because its code would never run; return a value instead"
_LATE_USE = (
    "%s is sent by a task that has outlived the handler for %s, so it has neither a cause nor baggage; "
    "pass `context=event.context`, or `context={}` for none"
)
_UNNAMED = (
    "a batch has several events, so %s must name the one that has caused it; "
    "pass `context=event.context`, or `context={}` for none"
)

T = TypeVar("T")
_Received = Event | list[Event] | ToolCall
logger = logging.getLogger("meshbus")
# Threads start on demand, and the runtime limits the number of handlers.
_threads = ThreadPoolExecutor(max_workers=sys.maxsize, thread_name_prefix="mesh")
_brokers: weakref.WeakSet["Broker"] = weakref.WeakSet()


def _after_fork() -> None:
    for broker in _brokers:
        broker._detach_after_fork()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)


@dataclasses.dataclass
class _Run:
    """The handler on whose behalf a task or a thread is running."""

    broker: "Broker"
    context: Context
    name: str
    """The handler's pattern or tool."""
    task: "asyncio.Task[object] | None" = None
    """Removed when it is done. It refers to this run, and a cycle would keep the payload in memory."""
    is_affected: bool = False
    """Whether the handler may have noticed a cancellation, and so have returned before its work was done."""
    has_logged_late_use: bool = False
    is_batch: bool = False

    def cancel(self) -> None:
        if self.task and self.task.cancel():
            self.is_affected = True


# All brokers share this, because a handler can publish through another service.
_current_run = ContextVar[_Run | None]("current_run", default=None)


def sending(
    operation: str, name: str, context: Context | None, broker: "Broker | None"
) -> AbstractContextManager[dict[str, Any]]:
    """Returns the span of a publish or a call, which inherits the context of the calling handler while that runs."""
    run = _current_run.get()
    if run is None:
        return span(operation, name, context, {})
    if run.task:
        if run.is_batch and operation == "publish" and context is None:
            raise MeshError("invalid", _UNNAMED % name)
        # The ID of the run means nothing to another broker's runtime.
        inherited = run.context if run.broker is broker else cast(Context, {**run.context, "run": None})
        return span(operation, name, context, inherited)
    # A task that has outlived its handler may be working for other events. A tracer's baggage is that handler's too.
    if context is None and not run.has_logged_late_use:
        run.has_logged_late_use = True
        logger.error(_LATE_USE, name, run.name)
    return span(operation, name, context, {}, keeps_baggage=False)


class Options(TypedDict, total=False):
    """The keyword arguments of `connect` and `Service`. Durations are in seconds."""

    wait: bool
    """Whether connecting and registering handlers wait for an unreachable broker. Default: True."""
    concurrency: int | None
    """The number of concurrent event handlers, and of handlers for each tool. Default: 16."""
    publish_timeout: float | None
    """How long `publish` keeps retrying. Default: 20."""
    grace: float
    """How long a cancelled handler may keep running before this process is ended. Default: 10."""
    endpoints: str | None
    """The address at which to serve `/livez`, `/readyz` and `/metrics`, such as `0.0.0.0:9464`."""
    postgres: str | None
    """The URL of a PostgreSQL database, without a pooler, for the outbox, the inbox and the deduplication store."""
    env: Mapping[str, str] | None
    """Variables to use instead of this process's, such as `MESH_URL` or `MESH_BIN`."""


async def connect(manifest: str | os.PathLike[str], **options: Unpack[Options]) -> "Broker":
    """Starts `mesh runtime`, and connects as the module that the file `manifest` describes.

    The broker comes from `MESH_CREDENTIAL`, or else from `MESH_URL`. Under a host, the applied
    manifest in `MESH_MANIFEST` takes the place of `manifest`.

        async with await connect("stock.toml") as broker:
            ...

    Raises:
        MeshError: `mesh` is missing, the manifest or the credential is invalid, the broker refuses the login, or
            SIGTERM or Ctrl-C has ended the wait for it.
    """
    async with until_signal():
        broker = await start_runtime(options)
        try:
            await broker._initialize({"manifest": os.fspath(manifest)})
        except BaseException:
            await broker.close(0)
            raise
        return broker


@asynccontextmanager
async def until_signal() -> AsyncIterator[None]:
    """Ends the wait for a broker at SIGTERM or Ctrl-C, which a web server only notes until its start-up is over."""
    loop = asyncio.get_running_loop()
    numbers = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
    handlers = {int(number): handler for number in numbers if callable(handler := signal.getsignal(number))}

    def expire() -> None:
        # The wait may have ended meanwhile.
        with suppress(RuntimeError):
            wait.reschedule(0)

    def on_signal(number: int, frame: FrameType | None) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(expire)
        handlers[number](number, frame)

    try:
        async with asyncio.timeout(None) as wait:
            for number in handlers:
                signal.signal(number, on_signal)
            yield
    except TimeoutError:
        raise MeshError("closed", "a signal has ended the wait for the broker") from None
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) is on_signal:
                signal.signal(number, handler)


def check_options(options: Options) -> None:
    for name in options:
        if name not in Options.__annotations__:
            raise MeshError(
                "invalid", f"unknown option `{name}`; expected one of: {', '.join(Options.__annotations__)}"
            )
    for duration in options.get("grace"), options.get("publish_timeout"):
        millis(duration)


async def start_runtime(options: Options) -> "Broker":
    """Returns a broker that has yet to be initialised."""
    check_options(options)
    return Broker(await Runtime.start({**os.environ, **(options.get("env") or {})}), options)


class Broker:
    """A module's connection, as `connect` returns it. `async with` closes it. Each method can raise `MeshError`."""

    node: str = ""
    """The node in the credential, once the broker has connected."""
    module: str = ""
    """The module in the credential."""

    def __init__(self, runtime: Runtime, options: Options) -> None:
        self._loop = asyncio.get_running_loop()
        self._runtime = runtime
        self._options = options
        self._grace = options.get("grace", DEFAULT_GRACE)
        # From the manifest. Until the broker has connected, there is nothing to wait for.
        self._shutdown_timeout = 0.0
        # The runtime refers to a handler by its index. Each has its pattern, or its tool's full name.
        self._handlers: list[tuple[Callable[[Any], object], str]] = []
        # The running handlers, by the ID of the runtime's request.
        self._runs: dict[int, _Run] = {}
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
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Published:
        """Publishes one of the manifest's `emits`, and waits until the broker has stored it.

            await broker.publish("order.placed", {"id": 7})

        `data` can contain JSON values, dataclasses, pydantic models, enums, UUIDs, dates, times and decimals.
        Anything else is refused, as are NaN and a dict in which two keys have the same text.

        An `id` must be unique among the events of one name. Consumers skip a repeat, and dead-letter a different event
        with a used `id` as a `conflict`. In an event handler, the default is derived from the handled event, `data`,
        the headers and the baggage, so a retry that publishes the same causes no duplicate. Elsewhere it is random.

        `headers` are the sender's own, such as `x-tenant`, and a handler does not pass them on by itself. Names arrive
        in lowercase, and those of the protocol and the brokers are refused. `context` overrides the active trace, and
        what is inherited from the running handler. Nothing is inherited from a handler that has ended.

        Raises:
            MeshError: After `timed_out`, `disconnected`, `no_quorum`, `full` or `runtime`, the event may be stored.
        """
        with sending("publish", full_name(self.module, event), context, self) as trace:
            params = publish_params(event, data, id, schema, headers) | trace
            return build(Published, await self._runtime.request("publish", params))

    async def outbox_statement(self, event: str, data: object, **options: Unpack[OutboxOptions]) -> Statement:
        """Returns SQL that adds one of the manifest's `emits` to a transaction, and selects its ID.

            await connection.execute(*await broker.outbox_statement("order.placed", {"id": 7}, key=7))

        The event is checked as by `publish`. It is published once the transaction has committed, and not before its
        `delay` or `at`. This needs the option `postgres`, but no broker.
        """
        require_postgres(self._options)
        with sending("publish", full_name(self.module, event), options.get("context"), self) as trace:
            params = statement_params(event, data, options) | trace
            return to_statement(await self._runtime.request("outbox.publish", params))

    async def cancel_statement(self, event: str, id: str) -> Statement:
        """Returns SQL that cancels the delayed event with this name and ID, and selects whether that was in time."""
        require_postgres(self._options)
        return to_statement(await self._runtime.request("outbox.cancel", {"event": event, "id": id}))

    def inbox_statement(self, event: Event | Sequence[Event]) -> Statement:
        """Returns SQL that records `event` in the handler's transaction, and selects whether it is the first to do so.

            [is_first] = connection.execute(*broker.inbox_statement(event)).fetchone()

        Run it first, and change nothing if the result is false. It waits for another transaction with the same event.
        Given the events of a batch, it selects one row for each, in their order.
        """
        require_postgres(self._options)
        return inbox_statement(event)

    async def subscribe(self, pattern: str, handler: EventHandler, *, ordered_by: str | None = None) -> None:
        """Handles the events that match a pattern, such as `shop.order.placed`, `shop.order.*` or `shop.>`.

            await broker.subscribe("shop.order.placed", reserve, ordered_by="/customer/id")

        If the handler raises an exception or times out, the event is retried with backoff and finally dead-lettered.
        `Reject` and `Retry` change that. `ordered_by` is a JSON pointer to a key: events with the same key are handled
        one at a time, in order, and one without it is `undecodable`. It requires `ordered = true` under `[delivery]` in
        the manifest.
        """
        await self.subscribe_all([Subscription(pattern, handler, ordered_by)])

    async def subscribe_all(self, subscriptions: Iterable[Subscription]) -> None:
        """Registers several handlers at the same instant.

            await broker.subscribe_all([Subscription("shop.>", audit), Subscription("shop.order.placed", reserve)])

        Use it for overlapping patterns, because a later handler misses the events that an earlier one has handled.
        """
        await self._subscribe(subscriptions, {})

    async def request(
        self,
        tool: str,
        input: object,
        *,
        timeout: float = 30,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Any:
        """Calls one of the manifest's `calls`, and returns its output. `timeout` is in seconds.

            lamps = await broker.request("stock.count", {"article": "lamp"})

        `headers` and `context` are as for `publish`. A call is never retried. Expect `DeniedError`,
        `NoRespondersError`, `TimedOutError`, `TooLargeError` and `ToolFailedError`.
        """
        return json.loads(await self.request_json(tool, input, timeout=timeout, headers=headers, context=context))

    async def request_json(
        self,
        tool: str,
        input: object,
        *,
        timeout: float = 30,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> str:
        """Like `request`, but returns the output as JSON text."""
        with sending("request", tool, context, self) as trace:
            params = request_params(tool, input, timeout, headers) | trace
            output: str = (await self._runtime.request("request", params))["body"]
            return output

    async def handle(self, tool: str, handler: ToolHandler) -> None:
        """Serves one of the manifest's `tools`.

            await broker.handle("count", count)

        The handler returns the output, or raises `ToolFailure`. It must validate its input. It is cancelled when the
        caller's timeout expires. The text of any other exception is logged, and the caller gets only a reference to it.
        """
        index = self._register(handler, full_name(self.module, tool))
        await self._runtime.request("handle", {"tool": tool, "handler": index})

    async def health(self) -> Health:
        """Returns the current state, without network traffic."""
        return build(Health, await self._runtime.request("health", {}))

    async def run(self) -> None:
        """Waits for SIGTERM or Ctrl-C, and then closes.

        Another Ctrl-C ends the process at once with status 130, and the broker redelivers the unfinished events.

        Raises:
            RuntimeExitedError: The runtime has died. The process ends after `grace` seconds, unless `close` is called.
        """
        self._runtime.check_usable()
        # On Windows, Ctrl-C cancels the main task instead.
        self._signals = [] if sys.platform == "win32" else [signal.SIGTERM, signal.SIGINT]
        for number in self._signals:
            self._loop.add_signal_handler(number, self._start_closing, None)
        if self._signals:
            _exit_at_second_interrupt()
        try:
            reason = await asyncio.shield(self._reader)
        finally:
            while self._signals:
                self._loop.remove_signal_handler(self._signals.pop())
        if reason.kind != "closed":
            raise reason.with_traceback(None)
        await self.close()

    async def close(self, timeout: float | None = None) -> None:
        """Stops receiving, waits for running handlers, and disconnects. In a handler, this only starts to close.

        Handlers are cancelled after `timeout` seconds, and their events are redelivered without using an attempt. A
        plain function cannot be cancelled, and has succeeded if it returns within `grace`. The default is the
        manifest's `shutdown_timeout`, or 8 s. A host waits only for that.
        """
        if self._runtime.is_inherited or self._loop.is_closed():
            return
        self._runtime.check_usable()
        if (run := _current_run.get()) and run.broker is self and run.task:
            # Closing waits for the handlers, so a handler cannot wait for it.
            self._loop.call_soon_threadsafe(self._start_closing, timeout)
        else:
            await asyncio.shield(self._start_closing(timeout))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _initialize(self, source: Message) -> None:
        """Connects. `source` has the parameters that give the manifest."""
        params = source | {
            "protocol": PROTOCOL,
            "processId": os.getpid(),
            "wait": self._options.get("wait"),
            "concurrency": self._options.get("concurrency"),
            "publishTimeoutMs": millis(self._options.get("publish_timeout")),
            "graceMs": millis(self._grace),
            "endpoints": self._options.get("endpoints"),
            "postgres": self._options.get("postgres"),
        }
        result = await self._runtime.request("initialize", params)
        self.node = result["node"]
        self.module = result["module"]
        self._shutdown_timeout = result["shutdownTimeoutMs"] / 1000

    async def _subscribe(
        self, subscriptions: Iterable[Subscription | BatchSubscription], schemas: Mapping[str, str]
    ) -> None:
        """`schemas` has the JSON Schemas of payloads by pattern, against which the runtime checks `ordered_by`."""
        entries = [
            {"pattern": it.pattern, "orderedBy": it.ordered_by, "handler": self._register(it.handler, it.pattern)}
            | {"schema": schemas.get(it.pattern)}
            | (
                {"batch": {"size": it.size, "waitMs": long_millis(it.wait)}}
                if isinstance(it, BatchSubscription)
                else {}
            )
            for it in subscriptions
        ]
        await self._runtime.request("subscribe", {"subscriptions": entries})

    def _start_closing(self, timeout: float | None) -> asyncio.Task[None]:
        timeout = self._shutdown_timeout if timeout is None else timeout
        self._closing = self._closing or asyncio.create_task(self._close(timeout))
        return self._closing

    async def _close(self, timeout: float) -> None:
        # Publishes that have been started get their share of the timeout first.
        deadline = self._loop.time() + timeout
        if self._runtime.unconfirmed:
            await asyncio.wait(self._runtime.unconfirmed, timeout=timeout)
        # This fails only if the runtime has not connected, or if the reader has stopped, which reports the reason.
        with suppress(MeshError):
            await self._runtime.request("close", {"timeoutMs": millis(deadline - self._loop.time())})
        self._runtime.end()
        await asyncio.wait([self._reader])

    def _register(self, handler: Callable[[Any], object], name: str) -> int:
        check_handler(handler)
        self._handlers.append((handler, name))
        return len(self._handlers) - 1

    async def _read(self) -> MeshError:
        """Serves the runtime until it exits or the event loop shuts down."""
        try:
            reason = await self._runtime.read(self._receive)
            if reason.kind != "closed" and self.module:
                logger.error("%s", reason)
                # An application that has not noticed would keep running without receiving anything.
                self._loop.call_later(self._grace, lambda: self._closing or exit_process(str(reason)))
            return reason
        finally:
            # The broker redelivers the handlers' events once the runtime has gone, so they must stop first.
            if self._runs:
                for run in self._runs.values():
                    run.cancel()
                self._loop.call_later(
                    self._grace, lambda: self._runs and exit_process("a cancelled handler has not stopped")
                )
                await asyncio.wait([run.task for run in self._runs.values() if run.task])
            self._runtime.end()

    def _detach_after_fork(self) -> None:
        """Keeps a signal to a child, such as a `multiprocessing` worker, from starting the parent's shutdown."""
        for number in self._signals:
            signal.set_wakeup_fd(-1)
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)

    def _receive(self, message: Message) -> None:
        params = message["params"]
        match message["method"]:
            case "event":
                self._start_handler(message, _to_event(params), _event_result)
            case "batch":
                self._start_handler(message, [_to_event(it) for it in params["events"]], _event_result)
            case "call":
                timeout = params["timeoutMs"] and params["timeoutMs"] / 1000
                call = ToolCall(params["body"], params["caller"], timeout, params["headers"], params["context"])
                self._start_handler(message, call, _call_result)
            case "cancel" if run := self._runs.get(params["id"]):
                run.cancel()
            case "exit":
                exit_process(params["message"])

    def _start_handler(
        self, request: Message, received: _Received, to_result: Callable[[object, BaseException | None], Message]
    ) -> None:
        handler, name = self._handlers[request["params"]["handler"]]
        context: Context = {} if isinstance(received, list) else received.context
        run = self._runs[request["id"]] = _Run(self, context, name, is_batch=isinstance(received, list))

        async def execute() -> object:
            _current_run.set(run)
            if isinstance(received, Event):
                running = span("process", f"{received.module}.{received.name}", received.context, {}, received.id)
            else:
                running = span("process" if run.is_batch else "handle", name, context, {})
            with running:
                return await _call(handler, received, run)

        # A callback also runs for a task that is cancelled before its first step.
        def respond(task: asyncio.Task[object]) -> None:
            del self._runs[request["id"]]
            run.task = None
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, (*_DELIBERATE, asyncio.CancelledError)):
                logger.error("the handler failed for %s", _describe_message(received, name), exc_info=error)
            try:
                result = to_result(task.result() if error is None else None, error)
                self._runtime.respond(request["id"], result | {"unaffected": not run.is_affected})
            except Exception as unsendable:
                logger.error("cannot send a handler's result: %s", unsendable)
                self._runtime.respond(request["id"], to_result(None, unsendable))

        run.task = asyncio.create_task(execute())
        run.task.add_done_callback(respond)


def _exit_at_second_interrupt() -> None:
    """Adds to the event loop's handling of Ctrl-C. Unlike that, this also runs while a handler blocks the loop."""
    previous = signal.getsignal(signal.SIGINT)
    first = math.inf

    def on_interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal first
        first = min(first, time.monotonic())
        if time.monotonic() - first > REPEATED_SIGNAL:
            os._exit(130)
        if callable(previous):
            previous(number, frame)

    signal.signal(signal.SIGINT, on_interrupt)


def check_handler(handler: object) -> None:
    if not callable(handler):
        raise MeshError("invalid", "the handler is not a function")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise MeshError("invalid", _YIELDS)


async def _call(handler: Callable[[Any], object], received: object, run: _Run) -> object:
    """Runs an async function, or a plain function in a thread."""
    output = (
        handler(received) if inspect.iscoroutinefunction(handler) else await _call_in_thread(handler, received, run)
    )
    # A lambda or a decorator can return work that has not started.
    while inspect.isawaitable(output):
        output = await output
    if inspect.isgenerator(output) or inspect.isasyncgen(output):
        raise MeshError("invalid", _YIELDS)
    return output


async def _call_in_thread(handler: Callable[[Any], object], received: object, run: _Run) -> object:
    def call() -> object:
        try:
            return handler(received)
        except StopIteration as error:
            # An asyncio future cannot hold this exception, and would never be done.
            raise RuntimeError("the handler raised StopIteration") from error

    thread = asyncio.wrap_future(_threads.submit(copy_context().run, call))
    try:
        return await asyncio.shield(thread)
    except asyncio.CancelledError:
        # A thread cannot be cancelled, and the handler has not stopped until it returns.
        while not thread.done():
            with suppress(asyncio.CancelledError, Exception):
                await asyncio.shield(thread)
        if thread.exception() or inspect.isawaitable(thread.result()):
            raise
        run.is_affected = False
        return thread.result()


def _event_result(_: object, error: BaseException | None) -> Message:
    if error is None:
        return {"outcome": "succeeded"}
    if isinstance(error, Undecodable):
        return {"outcome": "undecodable", "message": _describe(error)}
    outcome = "rejected" if isinstance(error, Reject) else "failed"
    delay = millis(error.delay) if isinstance(error, Retry) else None
    return {"outcome": outcome, "message": _describe(error), "delayMs": delay}


def _call_result(output: object, error: BaseException | None) -> Message:
    if error is None:
        return {"body": encode(output)}
    if isinstance(error, ToolFailure):
        details = None if error.details is None else encode(error.details)
        return {"failure": {"code": error.code, "message": _describe(error), "details": details}}
    if isinstance(error, Undecodable):
        return {"failure": {"code": "MESH.BAD_REQUEST", "message": _describe(error)}}
    code = "MESH.HANDLER_FAILED" if isinstance(error, MeshError) else "MESH.HANDLER_PANICKED"
    return {"failure": {"code": code, "message": _describe(error)}}


def _to_event(params: Message) -> Event:
    params["json"] = params["body"]
    return build(Event, params)


def _describe_message(received: _Received, name: str) -> str:
    if isinstance(received, ToolCall):
        return f"a call of {name}"
    if isinstance(received, list):
        return f"a batch of {len(received)} events of {name}" if received[1:] else _describe_message(received[0], name)
    return f"the event {received.module}.{received.name} with ID {received.id!r}, attempt {received.attempt}"


def _describe(error: BaseException) -> str:
    """Returns an exception's message as valid Unicode of a limited length."""
    is_self_explanatory = isinstance(error, (*_DELIBERATE, MeshError))
    message = str(error) if is_self_explanatory else f"{type(error).__name__}: {error}"
    return message[:MAX_ERROR_LENGTH].encode(errors="replace").decode()


def full_name(module: str, name: str) -> str:
    return name if name.startswith(f"{module}.") else f"{module}.{name}"


def publish_params(
    event: str, data: object, id: str | None, schema: str | None, headers: Mapping[str, str] | None
) -> Message:
    return {"event": event, "body": encode(data), "id": id, "schema": schema, "headers": headers}


def statement_params(event: str, data: object, options: OutboxOptions) -> Message:
    params = publish_params(event, data, options.get("id"), options.get("schema"), options.get("headers"))
    return params | outbox_params(options)


def request_params(tool: str, input: object, timeout: float, headers: Mapping[str, str] | None) -> Message:
    if timeout is None:
        raise MeshError("invalid", "a call needs a timeout")
    return {"tool": tool, "body": encode(input), "timeoutMs": millis(timeout), "headers": headers}


def millis(seconds: float | None) -> int | None:
    if seconds is None:
        return None
    if not isinstance(seconds, int | float) or math.isnan(seconds):
        raise MeshError("invalid", f"expected a duration as a number of seconds, but got {seconds!r}")
    return math.ceil(min(max(seconds * 1000, 0), 2**32 - 1))


@functools.cache
def _wire_names(cls: Any) -> list[str]:
    return [re.sub("_(.)", lambda match: match[1].upper(), field.name) for field in dataclasses.fields(cls)]


def build(cls: Callable[..., T], fields: Message) -> T:
    """Builds a dataclass from camelCase fields, and ignores those of newer runtimes."""
    return cls(*(fields[name] for name in _wire_names(cls)))


def exit_process(reason: str) -> NoReturn:
    """Ends the process, which is the only way to stop a handler that ignores its cancellation."""
    logger.critical("exiting, because %s", reason)
    os._exit(1)
