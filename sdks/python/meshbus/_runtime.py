"""The JSON-RPC connection to `mesh runtime`, as specified in docs/reference/runtime.md."""

import asyncio
import concurrent.futures
import itertools
import json
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeVar

from ._errors import MeshError, RuntimeExitedError, TimedOutError, TooLargeError, from_response

MAX_LINE_BYTES = 8 << 20
# What precedes a detached body.
SEPARATOR = b"\x1f"
# The limit for unanswered publishes, and for calls. The runtime then never has to stop reading.
WINDOW = 256
# How many seconds another thread waits for the broker's event loop to begin an operation.
HANDOVER_TIMEOUT = 20.0

INSTALL = (
    "install the meshbus wheel for this platform, which contains `mesh`, or set MESH_BIN to the path of `mesh`"
    if sys.platform in ("linux", "darwin")
    else "`mesh` needs Linux or macOS; on Windows, use WSL"
)

NEEDS_OWN_LOOP = "keep the event loop that connected running, or use a `Service` and its `blocking` client"

T = TypeVar("T")
Message = dict[str, Any]


def _to_dict(value: object) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"JSON has no {type(value).__name__}")


_ENCODER = json.JSONEncoder(allow_nan=False, separators=(",", ":"), default=_to_dict)


def find_program(env: Mapping[str, str]) -> str:
    """Returns `MESH_BIN`, or else the binary of this package's wheel, or else a name to look up in `PATH`."""
    binary = Path(__file__).parent.with_name("meshbus_cli") / "mesh"
    return env.get("MESH_BIN") or (str(binary) if binary.is_file() else "mesh")


def cannot_start(program: str, error: OSError) -> MeshError:
    return RuntimeExitedError("runtime", f"cannot start `{program}` ({error}); {INSTALL}")


def exited(program: str, status: int) -> MeshError:
    return RuntimeExitedError(
        "runtime", f"`{program} runtime` has exited (status {status}); its log is on standard error"
    )


def is_other_program(program: str) -> MeshError:
    return RuntimeExitedError("runtime", f"`{program}` is another program; {INSTALL}")


def request_line(request_id: int, method: str, params: Message) -> bytes:
    return _line({"jsonrpc": "2.0", "id": request_id, "method": method, "params": params})


def parse_line(line: bytes) -> Message:
    text, separator, body = line.partition(SEPARATOR)
    message: Message = json.loads(text)
    if separator:
        message[_content_key(message)]["body"] = body[:-1].decode()
    return message


def _content_key(message: Message) -> str:
    return "params" if "method" in message else "result"


def _line(message: Message) -> bytes:
    key = _content_key(message)
    body = message.get(key, {}).get("body")
    try:
        if isinstance(body, str) and "\n" not in body:
            message = message | {key: message[key].copy()}
            del message[key]["body"]
            line = b"".join([_ENCODER.encode(message).encode(), SEPARATOR, body.encode(), b"\n"])
        else:
            line = _ENCODER.encode(message).encode() + b"\n"
    except (TypeError, ValueError) as error:
        raise MeshError("invalid", f"cannot serialise an argument: {error}") from error
    if len(line) > MAX_LINE_BYTES:
        raise TooLargeError("too_large", f"the message is larger than {MAX_LINE_BYTES} bytes")
    return line


class Handover(Generic[T]):
    """Runs an operation on the broker's event loop, on behalf of another thread.

    That loop may itself be waiting for the thread, as it does if an async test calls a synchronous test client. The
    caller therefore gives up unless the operation begins in time, and it then never runs.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, operation: Callable[[], Awaitable[T]]) -> None:
        # The first to acquire this decides: the loop by beginning, or the caller by giving up.
        self._decision = threading.Lock()

        async def run() -> T:
            if not self._decision.acquire(blocking=False):
                raise asyncio.CancelledError
            return await operation()

        self._future = asyncio.run_coroutine_threadsafe(run(), loop)

    def result(self) -> T:
        concurrent.futures.wait([self._future], HANDOVER_TIMEOUT)
        self._check_begun()
        return self._future.result()

    async def result_async(self) -> T:
        result = asyncio.wrap_future(self._future)
        try:
            await asyncio.wait([result], timeout=HANDOVER_TIMEOUT)
            self._check_begun()
            return await result
        finally:
            result.cancel()

    def _check_begun(self) -> None:
        if self._decision.acquire(blocking=False):
            hint = "in a test, call a synchronous client with `asyncio.to_thread`"
            raise TimedOutError("timed_out", f"the broker's event loop is blocked, so nothing was sent; {hint}")


class Runtime:
    def __init__(self, program: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdin and process.stdout
        self._loop = asyncio.get_running_loop()
        self._process_id = os.getpid()
        self._program = program
        self._process = process
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._ids = itertools.count(1)
        self._pending: dict[int, asyncio.Future[Any]] = {}
        # Separate windows keep slow calls from delaying events.
        self._windows = {"publish": asyncio.Semaphore(WINDOW), "request": asyncio.Semaphore(WINDOW)}
        # The responses of the publishes that have been started.
        self.unconfirmed: set[asyncio.Future[Any]] = set()
        # The lines of this turn of the event loop, which are written together.
        self._output: list[bytes] = []
        # Why no more requests can be sent.
        self._ended: MeshError | None = None

    @classmethod
    async def start(cls, env: Mapping[str, str]) -> "Runtime":
        program = find_program(env)
        pipe = asyncio.subprocess.PIPE
        try:
            # The runtime's lines are limited by the broker's largest message.
            process = await asyncio.create_subprocess_exec(
                program, "runtime", stdin=pipe, stdout=pipe, env=env, limit=1 << 30
            )
        except OSError as error:
            raise cannot_start(program, error) from None
        return cls(program, process)

    async def read(self, on_request: Callable[[Message], None]) -> MeshError:
        """Dispatches messages until the runtime has exited, and returns the reason."""
        reason = MeshError("closed", f"the broker's event loop has stopped; {NEEDS_OWN_LOOP}")
        try:
            while (line := await self._stdout.readline()).endswith(b"\n"):
                message = parse_line(line)
                if "method" in message:
                    on_request(message)
                elif "error" in message:
                    self._pending.pop(message["id"]).set_result(from_response(message["error"]))
                else:
                    self._pending.pop(message["id"]).set_result(message["result"])
            reason = exited(self._program, await self._process.wait())
        except json.JSONDecodeError:
            reason = is_other_program(self._program)
            with suppress(ProcessLookupError):
                self._process.kill()
        finally:
            self._ended = self._ended or reason
            while self._pending:
                self._pending.popitem()[1].set_result(self._ended)
        return self._ended

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that connected."""
        return os.getpid() != self._process_id

    def check_usable(self) -> None:
        """Raises an exception if nothing would read the response to a request."""
        if self.is_inherited:
            hint = "connect after the fork, or use a `Service` and its `blocking` client"
            raise MeshError("invalid", f"the broker belongs to the process that this one was forked from; {hint}")
        if not self._loop.is_running():
            raise MeshError("closed", f"the broker's event loop is not running; {NEEDS_OWN_LOOP}")

    async def request(self, method: str, params: Message) -> Any:
        self.check_usable()
        if asyncio.get_running_loop() is not self._loop:
            # The caller is on another thread, such as that of a plain function's handler.
            return await Handover(self._loop, lambda: self.request(method, params)).result_async()
        # The response is a result or a MeshError, because a cancelled caller never retrieves it.
        response = self._loop.create_future()
        if method == "publish":
            self.unconfirmed.add(response)
            response.add_done_callback(self.unconfirmed.discard)
        try:
            if window := self._windows.get(method):
                await self._acquire(window, params)
                response.add_done_callback(lambda _: window.release())
            request_id = next(self._ids)
            self._write(request_line(request_id, method, params))
        except BaseException:
            response.cancel()
            raise
        self._pending[request_id] = response
        result = await asyncio.shield(response)
        if isinstance(result, MeshError):
            raise result.with_traceback(None)
        return result

    def respond(self, request_id: int, result: Message) -> None:
        """Raises an exception if the result is too large or is not JSON."""
        if not self._ended:
            self._write(_line({"jsonrpc": "2.0", "id": request_id, "result": result}))

    def end(self) -> None:
        """Ends the runtime's input, which makes it exit."""
        self._ended = self._ended or MeshError("closed", "the broker is closed")
        # Closing the pipe is not enough, because a forked child may hold a copy of it.
        self._output.append(_line({"jsonrpc": "2.0", "method": "end"}))
        self._flush()
        self._stdin.close()

    async def _acquire(self, window: asyncio.Semaphore, params: Message) -> None:
        """Waits for room in a window. The wait counts towards the request's timeout, if it has one."""
        if not window.locked() or "timeoutMs" not in params:
            await window.acquire()
            return
        deadline = self._loop.time() + params["timeoutMs"] / 1000
        try:
            async with asyncio.timeout_at(deadline):
                await window.acquire()
        except TimeoutError:
            raise TimedOutError("timed_out", "the call timed out while it waited for earlier calls") from None
        params["timeoutMs"] = max(int((deadline - self._loop.time()) * 1000), 0)

    def _write(self, line: bytes) -> None:
        if self._ended:
            raise self._ended.with_traceback(None)
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(line)

    def _flush(self) -> None:
        # uvloop raises an exception for a write to a pipe that has closed.
        if self._output and not self._stdin.is_closing():
            self._stdin.write(b"".join(self._output))
        self._output.clear()
