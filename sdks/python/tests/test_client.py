"""What the conformance suite does not cover. These tests need a broker in MESH_URL, and `mesh`."""

import asyncio
import itertools
import multiprocessing
import os
import pickle
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
import unittest
import unittest.mock
import urllib.error
import urllib.request
import uuid
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from meshbus import (
    Broker,
    Event,
    MeshError,
    RawJson,
    Retry,
    RuntimeExitedError,
    Service,
    TimedOutError,
    TooLargeError,
    ToolCall,
    ToolFailedError,
    ToolFailure,
    connect,
)

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736"


async def hang(_: object) -> None:
    await asyncio.Future()


async def get(address: str, path: str) -> str:
    """Returns the body of a successful response, or else its status."""
    while True:
        try:
            with urllib.request.urlopen(f"http://{address}{path}") as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as error:
            return str(error.code)
        except urllib.error.URLError:
            await asyncio.sleep(0.01)


class ClientTest(unittest.IsolatedAsyncioTestCase):
    def reserve_address(self) -> str:
        """A socket that does not listen refuses connections, and keeps its port from other tests."""
        reserved = self.enterContext(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    async def open(self, name: str, manifest: str) -> Broker:
        Path(f"{name}.toml").write_text(f"name = '{name}'\nversion = '1'\n{manifest}")
        broker = await connect(f"{name}.toml")
        self.addAsyncCleanup(broker.close, 0)
        return broker

    async def start(self, delivery: str = "") -> tuple[Broker, Broker]:
        """Connects two new modules. The first consumes the events of both, and calls the tool of the second."""
        name = f"m{uuid.uuid4()}"
        peer = await self.open(f"{name}-peer", "emits = ['b']\ntools = [{ name = 't', description = 'A tool.' }]")
        uses = f"emits = ['a']\nconsumes = ['{name}.a', '{peer.module}.b']\ncalls = ['{peer.module}.t']"
        return await self.open(name, f"{uses}\n[delivery]\n{delivery}"), peer

    async def test_missing_program_is_reported_with_the_way_to_install_it(self) -> None:
        for program in ["no-such-program", "echo"]:
            with self.assertRaisesRegex(RuntimeExitedError, "install the meshbus wheel"):
                await connect("a.toml", env={"MESH_BIN": program})

    async def test_invalid_payload_fails_only_its_own_operation(self) -> None:
        async def tool(call: ToolCall) -> str:
            if call.input == 0:
                raise ToolFailure("EMPTY", "\ud800", {"left": 0})
            return "x" * int(call.input)

        async def fail(input: object) -> ToolFailure:
            with self.assertRaises(ToolFailedError) as raised:
                await broker.request(f"{peer.module}.t", input)
            return raised.exception.failure

        broker, peer = await self.start()
        for data in [{1}, "\ud800", RawJson("1\x1f2"), RawJson("1\n2")]:
            with self.assertRaises(MeshError) as raised:
                await broker.publish("a", data)
            self.assertEqual(raised.exception.kind, "invalid")
        for size in [1 << 20, 9 << 20]:
            with self.assertRaises(TooLargeError):
                await broker.publish("a", "x" * size)
        await peer.handle("t", tool)
        self.assertEqual((await fail(0)).details, {"left": 0})
        self.assertEqual((await fail(None)).code, "MESH.HANDLER_PANICKED")
        self.assertEqual((await fail(9 << 20)).code, "MESH.HANDLER_FAILED")
        self.assertTrue((await broker.health()).healthy)

    async def test_cause_and_trace_pass_through_a_call_of_another_service(self) -> None:
        broker, peer = await self.start()
        received = asyncio.Queue[Event]()

        async def tool(_: ToolCall) -> None:
            await asyncio.create_task(peer.publish("b", None))

        await peer.handle("t", tool)
        other = Service(f"{broker.module}-other", calls=[f"{peer.module}.t"])
        await broker.subscribe(f"{broker.module}.a", lambda _: other.blocking.request(f"{peer.module}.t", None))
        await broker.subscribe(f"{peer.module}.b", received.put)
        cause = await broker.publish("a", None, context={"traceparent": f"{TRACE}-00f067aa0ba902b7-01"})
        event = await asyncio.wait_for(received.get(), 60)
        self.assertEqual(event.causation_id, cause.id)
        self.assertIn(TRACE, str(event.context["traceparent"]))

    async def test_timeout_interrupts_the_handlers_own_call_and_retry_sets_the_delay(self) -> None:
        broker, peer = await self.start("handler_timeout = '1s'\ninitial_delay = '10ms'")
        starts = asyncio.Queue[float]()

        async def handle(event: Event) -> None:
            starts.put_nowait(time.monotonic())
            if event.attempt == 1:
                await broker.request(f"{peer.module}.t", None, timeout=3600)
            if event.attempt == 2:
                raise Retry("later", 0.5)

        await peer.handle("t", hang)
        await broker.subscribe(f"{broker.module}.a", handle)
        await broker.publish("a", None)
        _, second, third = [await asyncio.wait_for(starts.get(), 60) for _ in range(3)]
        self.assertGreaterEqual(third - second, 0.5)

    async def test_cancelled_handler_that_returns_has_succeeded_unless_it_could_have_noticed(self) -> None:
        broker, peer = await self.start()
        running = asyncio.Semaphore(0)
        cancelled = threading.Event()
        loop = asyncio.get_running_loop()

        async def swallow() -> None:
            running.release()
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
            # The other cancellations arrive before this response.
            await peer.health()
            cancelled.set()

        def tool(call: ToolCall) -> Awaitable[None] | None:
            if call.input == "async":
                return swallow()
            loop.call_soon_threadsafe(running.release)
            cancelled.wait(60)
            asyncio.run(peer.publish("b", None))
            return loop.create_future() if call.input == "unfinished" else None

        await peer.handle("t", tool)
        calls = [broker.request(f"{peer.module}.t", input) for input in ["plain", "async", "unfinished"]]
        results = asyncio.gather(*calls, return_exceptions=True)
        for _ in calls:
            await running.acquire()
        await peer.close(0)
        self.assertEqual([type(it) for it in await results], [type(None), ToolFailedError, ToolFailedError])

    async def test_service_in_the_background_is_unhealthy_and_waits_until_a_retry_has_connected_it(self) -> None:
        # The runtime does not wait by itself for a store that it cannot create.
        blocked = Path(f"m{uuid.uuid4()}")
        blocked.touch()
        address = self.reserve_address()
        env = {"MESH_STATE": blocked.name}
        shop = Service(blocked.name, emits=["a"], calls=["b.c"], env=env, publish_timeout=60, endpoints=address)
        shop.serve("t")(lambda: 1)
        self.enterContext(unittest.mock.patch("meshbus._service.RECONNECT_DELAY", 0.05))
        log = self.enterContext(self.assertLogs("meshbus"))
        async with asyncio.timeout(60), shop.in_background():
            published = asyncio.create_task(shop.publish("a", 1))
            with self.assertRaises(TimedOutError):
                await shop.request("b.c", None, timeout=0.05)
            self.assertFalse((await shop.broker.health()).healthy)
            while not log.output:
                await asyncio.sleep(0.01)
            self.assertEqual([await get(address, "/livez"), await get(address, "/readyz")], ["live\n", "503"])
            blocked.unlink()
            await published
            while not (await shop.broker.health()).healthy:
                await asyncio.sleep(0.01)
        with self.assertRaisesRegex(MeshError, "module name"):
            await Service("Shop!").in_background().__aenter__()

    async def test_plain_function_is_not_retried_before_its_thread_returns(self) -> None:
        broker, _ = await self.start("handler_timeout = '100ms'\ninitial_delay = '1ms'")
        steps = queue.Queue[str]()
        # Runs differ from attempts: on a busy machine, an attempt can time out before its thread starts.
        runs = itertools.count(1)

        def handle(_: Event) -> None:
            run = next(runs)
            steps.put(f"start {run}")
            if run == 1:
                time.sleep(1)
                asyncio.run(broker.health())
                steps.put("end")
                raise RuntimeError("too late")

        await broker.subscribe(f"{broker.module}.a", handle)
        await broker.publish("a", None)
        first_steps = [await asyncio.to_thread(steps.get, timeout=60) for _ in range(3)]
        self.assertEqual(first_steps, ["start 1", "end", "start 2"])

    async def test_close_waits_for_more_publishes_than_fit_in_the_window(self) -> None:
        broker, _ = await self.start()
        published = asyncio.gather(*(broker.publish("a", number) for number in range(1500)))
        await broker.close(60)
        self.assertEqual(len({it.id for it in await published}), 1500)
        with self.assertRaisesRegex(MeshError, "the broker is closed"):
            await broker.publish("a", 0)

    async def test_timeout_of_a_call_includes_its_wait_for_earlier_calls(self) -> None:
        broker, peer = await self.start()
        await peer.handle("t", hang)
        calls = [broker.request(f"{peer.module}.t", None, timeout=3600) for _ in range(256)]
        earlier = asyncio.gather(*calls, return_exceptions=True)
        await broker.health()
        with self.assertRaises(TimedOutError):
            await asyncio.wait_for(broker.request(f"{peer.module}.t", None, timeout=0.01), 60)
        await broker.close(0)
        await earlier

    async def test_handler_that_closes_the_broker_is_not_cancelled(self) -> None:
        broker, peer = await self.start()
        await peer.handle("t", lambda _: peer.close())
        self.assertIsNone(await broker.request(f"{peer.module}.t", None))
        await peer.run()

    async def test_forked_child_neither_starts_nor_blocks_the_shutdown(self) -> None:
        broker, _ = await self.start()
        running = asyncio.create_task(broker.run())
        await broker.health()
        fork = multiprocessing.get_context("fork")
        started = fork.Barrier(3)

        def idle() -> None:
            started.wait()
            time.sleep(120)

        children = [fork.Process(target=idle, daemon=True) for _ in range(2)]
        for child in children:
            child.start()
            self.addCleanup(child.kill)
        started.wait()
        children[0].terminate()
        children[0].join(60)
        self.assertEqual(children[0].exitcode, -signal.SIGTERM)
        self.assertTrue((await broker.health()).healthy)
        await asyncio.wait_for(asyncio.gather(broker.close(), running), 60)

    async def test_runtimes_death_fails_pending_calls_and_cancels_handlers(self) -> None:
        broker, peer = await self.start()
        cancelled = asyncio.Event()

        async def tool(call: ToolCall) -> None:
            subprocess.run(["pkill", "-KILL", "-P", str(os.getpid()), "-f", "mesh runtime"], check=True)
            try:
                await hang(call)
            finally:
                cancelled.set()

        await peer.handle("t", tool)
        for operation in [broker.request(f"{peer.module}.t", None), broker.run(), broker.health()]:
            with self.assertRaisesRegex(RuntimeExitedError, r"has exited \(status -9\)"):
                await operation
        await asyncio.wait_for(cancelled.wait(), 60)

    async def test_broker_fails_at_once_in_a_fork_or_without_its_event_loop(self) -> None:
        broker, _ = await self.start()

        def publish(broker: Broker, message: str) -> None:
            with self.assertRaisesRegex(MeshError, f"{message}.*`blocking`"):
                asyncio.run(broker.publish("a", None))
            asyncio.run(broker.close())

        child = multiprocessing.get_context("fork").Process(target=publish, args=(broker, "forked"), daemon=True)
        child.start()
        await asyncio.to_thread(child.join, 60)
        self.assertEqual(child.exitcode, 0)
        await asyncio.to_thread(lambda: publish(asyncio.run(connect(f"{broker.module}.toml")), "not running"))

    async def test_blocking_client_works_in_threads_and_forks_and_after_its_runtime_dies(self) -> None:
        shop = Service(f"m{uuid.uuid4()}", emits=["a"])
        stock = Service(f"{shop.name}-stock")
        received = asyncio.Queue[int]()

        @stock.on(f"{shop.name}.a")
        async def receive(number: int) -> None:
            received.put_nowait(number)

        def publish(start: int) -> None:
            with ThreadPoolExecutor(8) as threads:
                list(threads.map(lambda number: shop.blocking.publish("a", number), range(start, start + 20)))

        def publish_everywhere() -> None:
            publish(0)
            child = multiprocessing.get_context("fork").Process(target=publish, args=(20,), daemon=True)
            child.start()
            publish(40)
            child.join(60)
            connection = shop.blocking._attempt()[0]
            connection._process.kill()
            while not connection.ended:
                time.sleep(0.01)
            publish(60)

        async with stock:
            await asyncio.to_thread(publish_everywhere)
            self.assertEqual({await asyncio.wait_for(received.get(), 60) for _ in range(80)}, set(range(80)))

    def test_background_connection_logs_a_refusal_and_is_made_again_after_a_fork(self) -> None:
        # This has a process of its own, because the hook for forks cannot be removed.
        script = """if True:
            import logging, os, pathlib, time
            from meshbus import Service, _blocking

            def wait_for(name):
                while not os.path.exists(name):
                    time.sleep(0.01)

            _blocking.RECONNECT_DELAY = 0.05
            pathlib.Path("web.toml").write_text("name = 'web'\\nversion = '1'")
            logging.basicConfig(handlers=[logging.FileHandler("web.log", delay=True)])
            env = {"MESH_CREDENTIAL": "missing.json", "MESH_MANIFEST": "web.toml", "MESH_READY_FILE": "ready"}
            Service("web", env=env).blocking.connect()
            wait_for("web.log")
            assert not os.path.exists("ready")
            del env["MESH_CREDENTIAL"]
            wait_for("ready")
            os.remove("ready")
            if os.fork() == 0:
                wait_for("ready")
                os._exit(0)
            os.wait()
        """
        subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
        self.assertRegex(Path("web.log").read_text(), "web is not connected.*missing.json")

    async def test_tool_that_ignores_its_cancellation_fails_the_probes_until_it_returns(self) -> None:
        address = self.reserve_address()
        name = f"m{uuid.uuid4()}"
        shop = Service(f"{name}-shop", calls=[f"{name}.count"])
        stock = Service(name, delivery={"handler_timeout": "1s"}, grace=0.1, endpoints=address)
        released = threading.Event()
        self.addCleanup(released.set)
        stock.serve("count")(lambda: released.wait())

        async def expect(responses: list[str]) -> None:
            async with asyncio.timeout(60):
                while [await get(address, "/livez"), await get(address, "/readyz")] != responses:
                    await asyncio.sleep(0.01)

        async with stock, shop:
            with self.assertRaises(TimedOutError):
                await shop.request(f"{name}.count", None, timeout=2)
            await expect(["503", "503"])
            released.set()
            await expect(["live\n", "ready\n"])

    async def test_without_a_broker_the_service_is_unready_and_a_signal_ends_the_wait(self) -> None:
        address = self.reserve_address()
        down = Service("shop", emits=["a"], endpoints=address, env={"MESH_URL": f"nats://{self.reserve_address()}"})
        with self.assertRaises(MeshError) as raised:
            down.blocking.publish("a", 1)
        self.assertEqual(pickle.loads(pickle.dumps(raised.exception)).kind, "disconnected")

        # Like a web server, this only notes the signal.
        noted: list[int] = []
        self.addCleanup(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, lambda it, _: noted.append(it)))
        starting = asyncio.create_task(down.__aenter__())
        self.assertEqual([await get(address, "/livez"), await get(address, "/readyz")], ["live\n", "503"])
        signal.raise_signal(signal.SIGTERM)
        with self.assertRaisesRegex(MeshError, "a signal has ended the wait"):
            await starting
        self.assertEqual(noted, [signal.SIGTERM])

        Path("up.toml").write_text("name = 'up'\nversion = '1'\nemits = ['a']\nconsumes = ['shop.a']")
        async with await connect("up.toml", endpoints=address) as up:
            self.assertEqual(await get(address, "/readyz"), "503")
            await up.subscribe("shop.a", hang)
            await up.publish("a", 1)
            self.assertEqual(await get(address, "/readyz"), "ready\n")
            self.assertRegex(await get(address, "/metrics"), r"messaging_client_sent_messages.*mesh.events.up.a.* 1")


if __name__ == "__main__":
    unittest.main()
