"""The JSON-RPC connection to `mesh runtime`, as specified in docs/reference/runtime.md."""

import asyncio
import itertools
import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from ._errors import MeshError, RuntimeExitedError, TimedOutError, TooLargeError, from_response

MAX_LINE_BYTES = 8 << 20
# The limit for unanswered publishes, and for calls. The runtime then never has to stop reading.
WINDOW = 256

INSTALL = (
    "install it with `cargo install --locked --path crates/mesh-cli` in the mesh repository, "
    "or set MESH_BIN to its path"
)

Message = dict[str, Any]


class Runtime:
    def __init__(self, program: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdin and process.stdout
        self._loop = asyncio.get_running_loop()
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
        # Why no more requests can be sent.
        self._ended: MeshError | None = None

    @classmethod
    async def start(cls, env: Mapping[str, str]) -> "Runtime":
        program = env.get("MESH_BIN") or "mesh"
        pipe = asyncio.subprocess.PIPE
        try:
            # The runtime's lines are limited by the broker's largest message.
            process = await asyncio.create_subprocess_exec(
                program, "runtime", stdin=pipe, stdout=pipe, env=env, limit=1 << 30
            )
        except OSError as error:
            raise RuntimeExitedError("runtime", f"cannot start `{program}` ({error}); {INSTALL}") from None
        return cls(program, process)

    async def read(self, on_request: Callable[[Message], None]) -> MeshError:
        """Dispatches messages until the runtime has exited, and returns the reason."""
        reason = "the event loop has stopped"
        try:
            while (line := await self._stdout.readline()).endswith(b"\n"):
                message = json.loads(line)
                if "method" in message:
                    on_request(message)
                elif "error" in message:
                    self._pending.pop(message["id"]).set_result(from_response(message["error"]))
                else:
                    self._pending.pop(message["id"]).set_result(message["result"])
            status = await self._process.wait()
            reason = f"`{self._program} runtime` has exited (status {status}); its log is on standard error"
        except json.JSONDecodeError:
            reason = f"`{self._program}` is another program; {INSTALL}"
            with suppress(ProcessLookupError):
                self._process.kill()
        finally:
            self._ended = self._ended or RuntimeExitedError("runtime", reason)
            while self._pending:
                self._pending.popitem()[1].set_result(self._ended)
        return self._ended

    async def request(self, method: str, params: Message) -> Any:
        if asyncio.get_running_loop() is not self._loop:
            # The caller is on another thread, such as that of a plain function's handler.
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.request(method, params), self._loop))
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
            self._write({"jsonrpc": "2.0", "id": request_id, "method": method, "params": params})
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
            self._write({"jsonrpc": "2.0", "id": request_id, "result": result})

    def end(self) -> None:
        """Ends the runtime's input, which makes it exit."""
        self._ended = self._ended or MeshError("closed", "the broker is closed")
        self._stdin.close()

    def detach_after_fork(self) -> None:
        """Drops a forked child's copy of the runtime's input, which would keep that from ending."""
        if not self._stdin.is_closing():
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), self._stdin.get_extra_info("pipe").fileno())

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

    def _write(self, message: Message) -> None:
        if self._ended:
            raise self._ended.with_traceback(None)
        line = json.dumps(message, allow_nan=False, separators=(",", ":")).encode() + b"\n"
        if len(line) > MAX_LINE_BYTES:
            raise TooLargeError("too_large", f"the message is larger than {MAX_LINE_BYTES} bytes")
        self._stdin.write(line)
