"""Publishes and calls from threads. It uses no event loop, because none would survive a fork."""

import asyncio
import io
import itertools
import json
import os
import subprocess
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from ._broker import PROTOCOL, Broker, Options, build, full_name, millis
from ._errors import MeshError, TimedOutError, from_response
from ._payloads import encode
from ._runtime import Message, cannot_start, exited, find_program, is_other_program, request_line
from ._tracing import span
from ._types import Context, Published

if TYPE_CHECKING:
    from ._service import Service

T = TypeVar("T")


class BlockingClient:
    """Publishes and calls for a `Service`, from any thread of any process.

        shop.blocking.publish("order.placed", {"id": 7})

    It uses the service's connection if the service is running in this process. Otherwise each process connects at
    its first use, without handlers or `endpoints`. If that fails, the method raises `MeshError`, and the next one tries
    again.
    """

    def __init__(self, service: "Service") -> None:
        self._service = service
        # By process ID. A forked child must neither use nor close what it has inherited.
        self._slots: dict[int, _Slot] = {}

    def connect(self) -> None:
        """Connects now, which tells a host that a service without handlers is ready.

        With `MESH_PRINT_MANIFEST=1`, it prints the manifest and ends the process instead.
        """
        self._service._print_manifest_if_asked()
        if not self._running_broker():
            self._connection(None)

    def publish(
        self,
        event: str,
        data: object,
        *,
        id: str | None = None,
        schema: str | None = None,
        context: Context | None = None,
    ) -> Published:
        """Publishes an event, and waits until the broker has stored it. See `Broker.publish`."""
        if broker := self._running_broker():
            return _wait(broker, lambda: broker.publish(event, data, id=id, schema=schema, context=context))
        with span("publish", full_name(self._service.name, event), context, {}) as context:
            params = {"event": event, "body": encode(data), "id": id, "schema": schema, "context": context}
            connection = self._connection(self._service._options.get("publish_timeout"))
            return build(Published, connection.send("publish", params).result())

    def request(self, tool: str, input: object, *, timeout: float = 30, context: Context | None = None) -> Any:
        """Calls a tool, and returns its output. See `Broker.request`."""
        if broker := self._running_broker():
            return _wait(broker, lambda: broker.request(tool, input, timeout=timeout, context=context))
        with span("request", tool, context, {}) as context:
            params = {"tool": tool, "body": encode(input), "timeoutMs": millis(timeout), "context": context}
            return json.loads(self._connection(timeout).send("request", params).result()["body"])

    def _running_broker(self) -> Broker | None:
        broker = self._service._broker
        return broker if broker and not broker._runtime.is_inherited else None

    def _connection(self, timeout: float | None) -> "_Connection":
        slot = self._slots.setdefault(os.getpid(), _Slot())
        with slot.lock:
            if slot.connection is None or slot.connection.ended:
                options = self._service._options
                params = {"protocol": PROTOCOL, "service": self._service._declaration(), "wait": False}
                params["publishTimeoutMs"] = millis(options.get("publish_timeout"))
                connection = _Connection(options)
                slot.initialized = connection.send("initialize", params)
                slot.initialized.add_done_callback(connection.end_if_failed)
                slot.connection = connection
            connection, initialized = slot.connection, slot.initialized
        # Threads wait outside the lock, so that they share one attempt instead of making theirs in turn.
        try:
            initialized.result(timeout)
        except TimeoutError:
            raise TimedOutError("timed_out", f"cannot connect to the broker within {timeout} s") from None
        return connection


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
    return asyncio.run_coroutine_threadsafe(operation(), broker._loop).result()


def render_manifest(declaration: Message, options: Options) -> str:
    connection = _Connection(options)
    try:
        return str(connection.send("manifest", {"service": declaration}).result()["text"])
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
        self._ids = itertools.count(1)
        self._pending: dict[int, Future[Any]] = {}
        # Held while a line is written, and while `ended` is set.
        self._lock = threading.Lock()
        self.ended: MeshError | None = None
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

    def end(self, reason: MeshError) -> None:
        # Killing comes first, because it releases a thread that is blocked in a write.
        self._process.kill()
        with self._lock:
            self.ended = self.ended or reason

    def end_if_failed(self, response: Future[Any]) -> None:
        if isinstance(error := response.exception(), MeshError):
            self.end(error)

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
        assert isinstance(self._process.stdout, io.RawIOBase) and self._process.stdin
        with io.BufferedReader(self._process.stdout) as output:
            try:
                while (line := output.readline()).endswith(b"\n"):
                    message = json.loads(line)
                    if "error" in message:
                        self._pending.pop(message["id"]).set_exception(from_response(message["error"]))
                    elif "result" in message:
                        self._pending.pop(message["id"]).set_result(message["result"])
                self.end(exited(self._program, self._process.wait()))
            except ValueError:
                self.end(is_other_program(self._program))
        self._process.stdin.close()
        self._process.wait()
        for response in self._pending.values():
            response.set_exception(self.ended)
