"""Publishes and calls from threads. It uses no event loop, because none would survive a fork."""

import _thread
import asyncio
import io
import itertools
import json
import os
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, cast

from ._broker import (
    PROTOCOL,
    Broker,
    Options,
    build,
    full_name,
    logger,
    millis,
    publish_params,
    request_params,
    sending,
    statement_params,
)
from ._errors import MeshError, TimedOutError, from_response
from ._runtime import Handover, Message, cannot_start, exited, find_program, is_other_program, parse_line, request_line
from ._statements import OutboxOptions, Statement, require_postgres, to_statement
from ._types import Context, Published

if TYPE_CHECKING:
    from ._service import Service

T = TypeVar("T")

# These are in seconds. The runtime enforces each timeout, so the margin matters only if it has stopped responding.
DEFAULT_PUBLISH_TIMEOUT = 20
RESPONSE_MARGIN = 5
RECONNECT_DELAY = 5


class BlockingClient:
    """Publishes and calls for a `Service`, from any thread of any process.

        shop.blocking.publish("order.placed", {"id": 7})

    It uses the service's connection if the service is running in this process. Otherwise each process has a
    connection of its own, without handlers or `endpoints`. A server calls `connect` to keep one open. Without that, a
    process connects at its first use; if that fails, the method raises `MeshError`, and the next one tries again.
    """

    def __init__(self, service: "Service") -> None:
        self._service = service
        # By process ID. A forked child must neither use nor close what it has inherited.
        self._slots: dict[int, _Slot] = {}
        self._stays_connected = False

    def connect(self) -> None:
        """Keeps this process and its forks connected, in the background. It does not wait for the broker.

        A host considers the module ready once it has connected. A refused credential is logged, and tried again every
        5 s. Meanwhile, `publish` and `request` fail, or wait for an unreachable broker until their timeouts.
        With `MESH_PRINT_MANIFEST=1`, this prints the manifest and ends the process instead.

        Raises:
            RuntimeExitedError: `mesh` is not installed.
        """
        self._service._print_manifest_if_asked()
        if self._stays_connected:
            return
        self._stays_connected = True
        # A server may fork as soon as this returns. Its children must not inherit the pipes of an unfinished `Popen`.
        self._attempt()

        # `Thread.start` would wait for the thread. Under gevent, that would run it in the fork that `Popen` makes.
        def start_thread() -> None:
            _thread.start_new_thread(self._stay_connected, ())

        start_thread()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=start_thread)

    def publish(
        self,
        event: str,
        data: object,
        *,
        id: str | None = None,
        schema: str | None = None,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Published:
        """Publishes an event, and waits until the broker has stored it. See `Broker.publish`."""
        if broker := self._running_broker():
            return _wait(
                broker, lambda: broker.publish(event, data, id=id, schema=schema, headers=headers, context=context)
            )
        with sending("publish", full_name(self._service.name, event), context, None) as trace:
            params = publish_params(event, data, id, schema, headers) | trace
            return build(Published, self._call("publish", params, self._publish_timeout()))

    def request(
        self,
        tool: str,
        input: object,
        *,
        timeout: float = 30,
        headers: Mapping[str, str] | None = None,
        context: Context | None = None,
    ) -> Any:
        """Calls a tool, and returns its output. See `Broker.request`."""
        if broker := self._running_broker():
            return _wait(broker, lambda: broker.request(tool, input, timeout=timeout, headers=headers, context=context))
        with sending("request", tool, context, None) as trace:
            params = request_params(tool, input, timeout, headers) | trace
            return json.loads(self._call("request", params, timeout)["body"])

    def outbox_statement(self, event: str, data: object, **options: Unpack[OutboxOptions]) -> Statement:
        """Returns SQL that adds an event to a transaction. See `Broker.outbox_statement`."""
        if broker := self._running_broker():
            return _wait(broker, lambda: broker.outbox_statement(event, data, **options))
        with sending("publish", full_name(self._service.name, event), options.get("context"), None) as trace:
            return self._statement("outbox.publish", statement_params(event, data, options) | trace)

    def cancel_statement(self, event: str, id: str) -> Statement:
        """Returns SQL that cancels a delayed event. See `Broker.cancel_statement`."""
        if broker := self._running_broker():
            return _wait(broker, lambda: broker.cancel_statement(event, id))
        return self._statement("outbox.cancel", {"event": event, "id": id})

    def _statement(self, method: str, params: Message) -> Statement:
        require_postgres(self._service._options)
        # The runtime answers before it has connected to the broker.
        connection, _ = self._attempt()
        return to_statement(connection.call(method, params, self._publish_timeout()))

    def _running_broker(self) -> Broker | None:
        broker = self._service._broker
        return broker if broker and not broker._runtime.is_inherited else None

    def _publish_timeout(self) -> float:
        timeout = self._service._options.get("publish_timeout")
        return DEFAULT_PUBLISH_TIMEOUT if timeout is None else timeout

    def _call(self, method: str, params: Message, timeout: float) -> Any:
        timeout = min(timeout, threading.TIMEOUT_MAX)
        connection, initialized = self._attempt()
        # Threads wait outside the lock, so that they share one attempt instead of making theirs in turn.
        try:
            initialized.result(timeout)
        except TimeoutError:
            raise TimedOutError("timed_out", f"cannot connect to the broker within {timeout} s") from None
        return connection.call(method, params, timeout)

    def _attempt(self) -> tuple["_Connection", Future[Any]]:
        """Returns this process's runtime, and the result of its attempt to connect. It starts one if necessary."""
        slot = self._slots.setdefault(os.getpid(), _Slot())
        with slot.lock:
            if slot.connection is None or slot.connection.ended:
                postgres = self._service._options.get("postgres")
                params = {
                    "protocol": PROTOCOL,
                    "service": self._service._declaration(),
                    # The outbox must outlast an unreachable broker.
                    "wait": self._stays_connected or postgres is not None,
                    "postgres": postgres,
                    "publishTimeoutMs": millis(self._publish_timeout()),
                }
                connection = _Connection(self._service._options)
                slot.initialized = connection.send("initialize", params)
                slot.initialized.add_done_callback(connection.end_if_failed)
                slot.connection = connection
            return slot.connection, slot.initialized

    def _stay_connected(self) -> None:
        """Replaces a runtime that has failed. One that has connected reconnects by itself."""
        logged = None
        while True:
            try:
                connection, initialized = self._attempt()
                initialized.result()
                logged = None
                raise connection.exited.result()
            except MeshError as error:
                if str(error) != logged:
                    logged = str(error)
                    logger.error("%s is not connected, and tries again: %s", self._service.name, error)
            time.sleep(RECONNECT_DELAY)


@dataclass
class _Slot:
    lock: threading.Lock = field(default_factory=threading.Lock)
    connection: "_Connection | None" = None
    initialized: Future[Any] = field(default_factory=Future)


def _wait(broker: Broker, operation: Callable[[], Coroutine[Any, Any, T]]) -> T:
    with suppress(RuntimeError):
        if asyncio.get_running_loop() is broker._loop:
            hint = "await the service's own method, or move the caller to a thread"
            raise MeshError("invalid", f"a blocking call would stop the service's event loop; {hint}")
    broker._runtime.check_usable()
    return Handover(broker._loop, operation).result()


def render_manifest(params: Message, options: Options) -> str:
    connection = _Connection(options)
    try:
        return str(connection.send("manifest", params).result()["text"])
    finally:
        connection.end(MeshError("closed", "the broker is closed"))


class _Connection:
    """A runtime without handlers. It holds no unconfirmed work, so it can simply end with this process."""

    def __init__(self, options: Options) -> None:
        env = {**os.environ, **(options.get("env") or {})}
        self._program = find_program(env)
        try:
            # Without a buffer, a forked child has no part of a line to flush.
            self._process = subprocess.Popen(
                [self._program, "runtime"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env, bufsize=0
            )
        except OSError as error:
            raise cannot_start(self._program, error) from None
        self._process_id = os.getpid()
        _connections.add(self)
        self._ids = itertools.count(1)
        self._pending: dict[int, Future[Any]] = {}
        # Held while a line is written, and while `ended` is set.
        self._lock = threading.Lock()
        self.ended: MeshError | None = None
        self.exited = Future[MeshError]()
        threading.Thread(target=self._read, name="mesh", daemon=True).start()

    def send(self, method: str, params: Message) -> Future[Any]:
        request_id = next(self._ids)
        line = request_line(request_id, method, params)
        response = Future[Any]()
        with self._lock:
            if self.ended:
                raise self.ended.with_traceback(None)
            self._pending[request_id] = response
            self._write(line)
        return response

    def call(self, method: str, params: Message, timeout: float) -> Any:
        try:
            return self.send(method, params).result(min(timeout + RESPONSE_MARGIN, threading.TIMEOUT_MAX))
        except TimeoutError:
            raise TimedOutError("timed_out", f"`mesh runtime` has not responded within {timeout} s") from None

    def end(self, reason: MeshError) -> None:
        # Killing comes first, because it releases a thread that is blocked in a write.
        self._process.kill()
        with self._lock:
            self.ended = self.ended or reason

    def end_if_failed(self, response: Future[Any]) -> None:
        if isinstance(error := response.exception(), MeshError):
            self.end(error)

    def detach_after_fork(self) -> None:
        """Ends the reader's input. Under gevent the reader survives a fork, and would take the parent's responses."""
        assert self._process.stdout
        if not self._process.stdout.closed:
            with open(os.devnull) as empty:
                os.dup2(empty.fileno(), self._process.stdout.fileno(), inheritable=False)

    def _write(self, line: bytes) -> None:
        assert self._process.stdin
        try:
            while line:
                line = line[self._process.stdin.write(line) :]
        except BrokenPipeError:
            pass  # The reader reports why the runtime has exited.
        except BaseException:
            # An exception from a signal handler may have left half of the line.
            self._process.kill()
            raise

    def _read(self) -> None:
        assert self._process.stdout and self._process.stdin
        # gevent replaces the pipe with a wrapper of its own.
        with io.BufferedReader(cast(io.RawIOBase, self._process.stdout)) as output:
            try:
                while (line := output.readline()).endswith(b"\n"):
                    message = parse_line(line)
                    if "error" in message:
                        self._pending.pop(message["id"]).set_exception(from_response(message["error"]))
                    elif "result" in message:
                        self._pending.pop(message["id"]).set_result(message["result"])
                if os.getpid() != self._process_id:
                    return
                self.end(exited(self._program, self._process.wait()))
            except ValueError:
                self.end(is_other_program(self._program))
        self._process.stdin.close()
        self._process.wait()
        assert self.ended
        for response in self._pending.values():
            response.set_exception(self.ended)
        self.exited.set_result(self.ended)


_connections: weakref.WeakSet[_Connection] = weakref.WeakSet()


def _after_fork() -> None:
    for connection in _connections:
        connection.detach_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
