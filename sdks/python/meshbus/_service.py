"""A module that is declared in code, with handlers whose payloads are checked."""

import asyncio
import functools
import inspect
import itertools
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Literal, NamedTuple, Self, TypeVar, Unpack, get_args, get_origin

from ._blocking import RECONNECT_DELAY, BlockingClient, render_manifest
from ._broker import Broker, Options, check_handler, check_options, exit_process, logger, start_runtime, until_signal
from ._errors import MeshError
from ._payloads import decoder, encode
from ._runtime import Message
from ._schemas import json_schema
from ._statements import OutboxOptions, Statement, inbox_statement, require_postgres
from ._types import BatchSubscription, Context, Event, Published, Subscription, ToolCall

Handler = TypeVar("Handler", bound=Callable[..., object])
Step = Callable[[], Awaitable[None]]


class _Tool(NamedTuple):
    name: str
    description: str
    handler: Callable[[ToolCall], object]


class _Payload(NamedTuple):
    """A type that the manifest describes: the data of the event `name`, or the input or output of that tool."""

    role: Literal["data", "input", "output"]
    name: str
    type: object


class Service:
    """A module's handlers, and the events and tools that it uses. It needs no manifest file.

        stock = Service("stock", emits=["reserved"])

        @stock.on("shop.order.placed")
        async def reserve(order: Order) -> None:
            await stock.publish("reserved", {"order": order.id})

        stock.run()

    An application with its own event loop uses `async with stock:` instead of `run`. Both fail like `connect`. A web
    application uses `in_background`. With `MESH_PRINT_MANIFEST=1`, all three print the manifest and end the process.

    Args:
        version: The version in the manifest. A host restarts the module when it changes.
        emits: The events that the service publishes, such as `["reserved"]`. With `{"reserved": Reserved}`, the
            manifest also describes their data. `publish` does not check it.
        calls: The tools that it calls, such as `shop.price`.
        delivery: The settings of a manifest's `[delivery]` table, such as `{"handler_timeout": "30s"}`.
            `shutdown_timeout` is how long running handlers have to finish when the service stops. Default: "8s".
    """

    blocking: BlockingClient
    """Publishes and calls from code that is not async, such as a Django or Flask view."""

    def __init__(
        self,
        name: str,
        *,
        version: str = "0.1.0",
        emits: Sequence[str] | Mapping[str, object] = (),
        calls: Sequence[str] = (),
        delivery: Mapping[str, int | str] | None = None,
        **options: Unpack[Options],
    ) -> None:
        check_options(options)
        self.name = name
        self.blocking = BlockingClient(self)
        self._payloads: list[_Payload] = []
        if isinstance(emits, Mapping):
            self._payloads = [_Payload("data", event, type) for event, type in emits.items() if type is not None]
            emits = list(emits)
        self._declared = {"name": name, "version": version, "sdk": "mesh-python", "emits": emits, "calls": calls}
        self._delivery = dict(delivery or {})
        self._options = options
        self._subscriptions: list[Subscription | BatchSubscription] = []
        # The JSON Schemas of the ordered handlers' payloads, by pattern.
        self._schemas: dict[str, str] = {}
        self._tools: list[_Tool] = []
        self._broker: Broker | None = None
        self._is_in_test_mesh = False

    def on(self, pattern: str, *, ordered_by: str | None = None) -> Callable[[Handler], Handler]:
        """Registers an event handler, as `Broker.subscribe` does. `ordered_by` makes the module ordered.

        The handler takes the data, the `Event`, or both in that order. The data is checked against the parameter's
        annotation, such as a dataclass or a pydantic model. If it differs, the event is an `undecodable` dead letter.
        The service does not start if that type lacks the field in `ordered_by`.
        """

        def register(handler: Handler) -> Handler:
            self._check_stopped()
            self._subscriptions.append(Subscription(pattern, with_payload(handler, Event), ordered_by))
            if ordered_by is not None:
                self._note_schema(pattern, _payload_type(handler, Event))
            return handler

        _check_name(pattern)
        return register

    def on_batch(
        self, pattern: str, *, size: int = 100, wait: float = 0.1, ordered_by: str | None = None
    ) -> Callable[[Handler], Handler]:
        """Like `on`, but the handler takes a list of data, a list of `Event`, or both in that order.

            @archive.on_batch("shop.order.placed", size=500)
            async def save(orders: list[Order]) -> None: ...

        A batch starts when it has `size` events, at most 10,000, or when its first has waited for `wait` seconds, at
        most 60. It has at most one event of each key. If one of several events fails, each runs again in a batch of
        its own, without using an attempt. A publish must name its event with `context=event.context`.
        """

        def register(handler: Handler) -> Handler:
            self._check_stopped()
            adapted = with_payload(handler, Event, is_batch=True)
            self._subscriptions.append(BatchSubscription(pattern, adapted, ordered_by, size, wait))
            if ordered_by is not None:
                self._note_schema(pattern, _payload_type(handler, Event, is_batch=True))
            return handler

        _check_name(pattern)
        return register

    def serve(self, tool: str) -> Callable[[Handler], Handler]:
        """Registers a tool, as `Broker.handle` does. The handler's docstring is the tool's description.

        The handler takes the input, the `ToolCall`, or both in that order. Input that differs from the parameter's
        annotation fails the call with `MESH.BAD_REQUEST`. The manifest describes the input and the output by their
        annotations.
        """

        def register(handler: Handler) -> Handler:
            self._check_stopped()
            self._tools.append(_Tool(tool, inspect.getdoc(handler) or tool, with_payload(handler, ToolCall)))
            signature = inspect.signature(handler, eval_str=True)
            input = _payload_type(handler, ToolCall)
            for payload in _Payload("input", tool, input), _Payload("output", tool, signature.return_annotation):
                if payload.type not in (signature.empty, Any):
                    self._payloads.append(payload)
            return handler

        _check_name(tool)
        return register

    @property
    def broker(self) -> Broker:
        """The connection, while the service is running."""
        if self._broker is None:
            hint = "start it with `run()` or `async with`, or use its `blocking` client"
            raise MeshError("closed", f"the service {self.name} is not running; {hint}")
        return self._broker

    def publish(
        self,
        event: str,
        data: object,
        *,
        id: str | None = None,
        schema: str | None = None,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Coroutine[Any, Any, Published]:
        """Publishes one of `emits`. Await it, or use `blocking`. See `Broker.publish`."""
        return self._async_broker().publish(event, data, id=id, schema=schema, headers=headers, context=context)

    def request(
        self,
        tool: str,
        input: object,
        *,
        timeout: float = 30,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Calls one of `calls`. Await it, or use `blocking`. See `Broker.request`."""
        return self._async_broker().request(tool, input, timeout=timeout, headers=headers, context=context)

    def outbox_statement(
        self, event: str, data: object, **options: Unpack[OutboxOptions]
    ) -> Coroutine[Any, Any, Statement]:
        """Returns SQL that adds an event to the outbox. Await it, or use `blocking`. See `Broker.outbox_statement`."""
        return self._async_broker().outbox_statement(event, data, **options)

    def cancel_statement(self, event: str, id: str) -> Coroutine[Any, Any, Statement]:
        """Returns SQL that cancels a delayed event. Await it, or use `blocking`. See `Broker.cancel_statement`."""
        return self._async_broker().cancel_statement(event, id)

    def inbox_statement(self, event: Event | Sequence[Event]) -> Statement:
        """Returns SQL that records a handled event in a transaction. See `Broker.inbox_statement`."""
        require_postgres(self._options)
        return inbox_statement(event)

    def manifest(self) -> str:
        """Returns the text of the manifest file. It raises `MeshError` if a name or a setting is invalid.

        A type that cannot be described in the manifest is omitted, with a warning.
        """
        schemas = []
        for role, name, type in self._payloads:
            try:
                if schema := json_schema(type, "validation" if role == "input" else "serialization"):
                    schemas.append({"of": role, "name": name, "text": encode(schema)})
            except Exception as error:
                logger.warning("omitting the schema for the %s of %s: %s", role, name, error)
        return render_manifest({"service": self._declaration(), "schemas": schemas}, self._options)

    def run(self) -> None:
        """Runs the service until SIGTERM or Ctrl-C, and closes it. Another Ctrl-C ends the process at once."""
        with suppress(asyncio.CancelledError, KeyboardInterrupt):
            asyncio.run(self._run())

    @asynccontextmanager
    async def in_background(self) -> AsyncIterator[Self]:
        """Like `async with service:`, but does not wait for the broker, so that a web server can serve its other pages.

            async with shop.in_background():
                ...

        Until the service has connected, it is unhealthy, and a publish or a call waits up to its timeout. A refused
        credential is logged, and tried again every 5 s. A mistake in the code that shows only once the service has
        connected, such as an invalid `ordered_by`, ends the process.

        Raises:
            MeshError: `mesh` is missing, or the service's manifest would be invalid.
        """
        if self._is_in_test_mesh:
            yield self
            return
        steps = await self._prepare(in_memory=False)
        try:
            # This fails if the declaration is invalid.
            await self.broker._runtime.request("manifest", {"service": self._declaration()})
            self.broker.module = self.name
            starting = asyncio.create_task(self._retry_each(steps))
            try:
                # The first step tells the runtime how long a publish may wait.
                await asyncio.sleep(0)
                yield self
            finally:
                starting.cancel()
        finally:
            await self._stop()

    async def __aenter__(self) -> Self:
        # A test client may run the application's lifespan while `TestMesh` is running the service.
        if not self._is_in_test_mesh:
            async with until_signal():
                await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        if not self._is_in_test_mesh:
            await self._stop()

    async def _run(self) -> None:
        # This ends the wait for the broker. `Broker.run` then takes the signal over.
        if sys.platform != "win32" and (task := asyncio.current_task()):
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        await self._start()
        try:
            await self.broker.run()
        finally:
            await self._stop()

    async def _prepare(self, in_memory: bool) -> list[Step]:
        """Starts the runtime, and returns the steps that connect and register the handlers."""
        self._check_stopped()
        self._print_manifest_if_asked()
        broker = self._broker = await start_runtime(self._options | {"endpoints": None} if in_memory else self._options)
        steps: list[Step] = [lambda: broker._initialize({"service": self._declaration(), "inMemory": in_memory})]
        steps += [functools.partial(broker.handle, tool.name, tool.handler) for tool in self._tools]
        # Events come last, because subscribing starts their delivery.
        if self._subscriptions:
            steps.append(lambda: broker._subscribe(self._subscriptions, self._schemas))
        return steps

    async def _start(self, in_memory: bool = False) -> None:
        steps = await self._prepare(in_memory)
        try:
            for step in steps:
                await step()
        except BaseException:
            await self._stop(0)
            raise

    async def _retry_each(self, steps: list[Step]) -> None:
        logged = None
        while steps:
            try:
                await steps[0]()
                del steps[0]
            except MeshError as error:
                if error.kind in ("closed", "runtime"):
                    return
                # Only a change to the code or the installation can cure these.
                is_connected = self.broker.node != ""
                if error.kind == "unsupported" or (error.kind == "invalid" and is_connected):
                    exit_process(f"{self.name} cannot start: {error}")
                if str(error) != logged:
                    logged = str(error)
                    logger.error("%s has not started, and tries again: %s", self.name, error)
                await asyncio.sleep(RECONNECT_DELAY)

    async def _stop(self, timeout: float | None = None) -> None:
        try:
            await self.broker.close(timeout)
        finally:
            self._broker = None

    def _print_manifest_if_asked(self) -> None:
        if os.environ.get("MESH_PRINT_MANIFEST") == "1":
            print(self.manifest(), end="", flush=True)
            # A web server would report `SystemExit` as a failure to start.
            os._exit(0)

    def _async_broker(self) -> Broker:
        """Fails in a plain function, which would otherwise create a coroutine, publish nothing and succeed."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            hint = "use the service's `blocking` client, or make it `async def` and await the call"
            raise MeshError("invalid", f"the calling function is not async; {hint}") from None
        return self.broker

    def _note_schema(self, pattern: str, type: object) -> None:
        # A type that has no schema proves nothing.
        with suppress(Exception):
            self._schemas[pattern] = encode(json_schema(type, "validation", is_exhaustive=True))

    def _check_stopped(self) -> None:
        if self._broker is not None:
            raise MeshError("invalid", f"the service {self.name} is already running")

    def _declaration(self) -> Message:
        is_ordered = any(it.ordered_by is not None for it in self._subscriptions)
        return self._declared | {
            "consumes": [it.pattern for it in self._subscriptions],
            "tools": [{"name": tool.name, "description": tool.description} for tool in self._tools],
            "delivery": ({"ordered": True} if is_ordered else {}) | self._delivery,
        }


def _check_name(name: object) -> None:
    # Without its argument, the decorator would silently register nothing.
    if not isinstance(name, str):
        raise MeshError("invalid", 'the decorator needs a name, as in `@service.serve("count")`')


def _annotation(parameter: inspect.Parameter, is_batch: bool) -> Any:
    """Returns a parameter's type or, for a batch, the type of its items."""
    annotation = Any if parameter.annotation is parameter.empty else parameter.annotation
    if not is_batch or annotation is Any:
        return annotation
    if (get_origin(annotation) or annotation) not in (list, Sequence, Iterable):
        raise MeshError("invalid", f"`{parameter.name}` receives a batch, so its type must be a list")
    return next(iter(get_args(annotation)), Any)


def _payload_type(handler: Callable[..., object], received: type[Event | ToolCall], is_batch: bool = False) -> object:
    """Returns `Any` unless the handler takes a payload, and states its type."""
    parameters = inspect.signature(handler, eval_str=True).parameters.values()
    first = next((_annotation(it, is_batch) for it in parameters), Any)
    return Any if first in (received, received | None) else first


def with_payload(
    handler: Callable[..., object], received: type[Event | ToolCall], is_batch: bool = False
) -> Callable[[Any], object]:
    """Adapts a handler that takes a payload, what was `received`, or both, to one that takes the latter.

    For a batch, each of those is a list.
    """
    check_handler(handler)
    declared = list(inspect.signature(handler, eval_str=True).parameters.values())
    envelopes = (received, received | None)
    # Further parameters keep their defaults.
    parameters = declared[:1] + [it for it in declared[1:] if it.default is it.empty or it.annotation in envelopes]
    annotations = [_annotation(it, is_batch) for it in parameters]
    takes_payload = bool(annotations) and annotations[0] not in envelopes
    decode = decoder(annotations.pop(0), "data" if received is Event else "input") if takes_payload else None
    if len(annotations) > 1 or any(it not in (*envelopes, Any) for it in annotations):
        raise MeshError("invalid", f"{handler} must take the payload, the {received.__name__}, or both in that order")

    # A decorator may have renamed the parameters, so a name is used only where a position cannot be.
    is_named = [it.kind is it.KEYWORD_ONLY or it is not declared[index] for index, it in enumerate(parameters)]
    names = [it.name for it in itertools.compress(parameters, is_named)]

    def call(message: Any) -> Any:
        arguments = [message] if annotations else []
        if decode:
            arguments.insert(0, [decode(it.json) for it in message] if is_batch else decode(message.json))
        if not names:
            return handler(*arguments)
        positional = len(arguments) - len(names)
        return handler(*arguments[:positional], **dict(zip(names, arguments[positional:], strict=True)))

    async def call_async(message: object) -> object:
        return await call(message)

    return call_async if inspect.iscoroutinefunction(handler) else call
