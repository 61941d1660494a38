"""The option `postgres`, and its statements. These tests need `mesh` and `DATABASE_URL`."""

import os
import socket
import unittest
from datetime import UTC, datetime

import psycopg
from meshbus import Event, MeshError, Service
from meshbus.testing import TestMesh

URL = os.environ["DATABASE_URL"]


class PostgresTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.database = self.enterContext(psycopg.connect(URL, autocommit=True))
        self.closed = self.enterContext(socket.socket())
        self.closed.bind(("127.0.0.1", 0))

    async def test_wrong_url_or_role_is_named_without_the_password(self):
        async with TestMesh(Service("stock", postgres=URL)):
            self.database.execute("CREATE ROLE guest LOGIN")
        server = URL.partition("@")[2]
        for url, kind, text in [
            ("host=localhost password=hunter2", "invalid", "is not a URL"),
            ("", "invalid", "is not a URL"),
            (f"postgres://postgres:hunter2@127.0.0.1:{self.closed.getsockname()[1]}", "unavailable", "refused"),
            (f"postgres://postgres:hunter2@{server}2", "invalid", "does not exist"),
            (f"postgres://postgres:hunter2@{server}?sslmode=verify-full", "invalid", "TLS"),
            (f"postgres://nobody:hunter2@{server}", "denied", "check the login"),
            (f"postgres://guest:hunter2@{server}", "denied", "GRANT USAGE ON SCHEMA _mesh TO guest"),
        ]:
            with self.subTest(url), self.assertRaisesRegex(MeshError, text) as caught:
                await TestMesh(Service("stock", postgres=url)).__aenter__()
            self.assertEqual((caught.exception.kind, "hunter2" in str(caught.exception)), (kind, False))

    def test_outbox_needs_no_broker_and_checks_events(self):
        env = {"MESH_URL": f"nats://127.0.0.1:{self.closed.getsockname()[1]}"}
        web = Service("web", emits=["placed"], postgres=URL, env=env).blocking
        statement = web.outbox_statement("placed", "100%s $1", key=1, id="first")
        self.assertEqual(psycopg.RawCursor(self.database).execute(statement.numbered, statement.parameters).rowcount, 1)
        rows = self.database.execute("SELECT id, data FROM _mesh.outbox WHERE module = 'web'").fetchall()
        self.assertEqual(rows, [("first", '"100%s $1"')])

        for event, data, options, text in [
            ("sent", 1, {}, "not declared"),
            ("placed", "x" * 1_000_000, {}, "the limit is"),
            ("placed", 1, {"headers": {"x-event-id": "1"}}, "reserved"),
            ("placed", 1, {"key": None}, "needs a `key`"),
            ("placed", 1, {"dealy": 1}, "unknown option `dealy`"),
            ("placed", 1, {"at": datetime.now()}, "time zone"),
            ("placed", 1, {"at": datetime.now(UTC), "delay": 1}, "not both"),
        ]:
            with self.subTest(text), self.assertRaisesRegex(MeshError, text):
                web.outbox_statement(event, data, **{"key": 1} | options)
        with self.assertRaisesRegex(MeshError, "delayed events are kept in PostgreSQL"):
            Service("web", emits=["placed"]).blocking.outbox_statement("placed", 1, key=1, delay=1)

    async def test_lost_connections_use_no_attempt(self):
        stock = Service("stock", emits=["reserved"], postgres=URL, delivery={"max_attempts": 1})

        @stock.on("shop.placed")
        def reserve(event: Event):
            with psycopg.connect(URL) as tx:
                tx.execute(*stock.inbox_statement(event))
                if not event.interrupted:
                    self.database.execute("""SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
                        WHERE application_name ~ '^mesh (store|inbox)'""")
                tx.execute(*stock.blocking.outbox_statement("reserved", 7, key=7))

        async with TestMesh(stock) as mesh:
            await mesh.publish("shop.placed", 7)
            history = await mesh.settle()
        self.assertEqual((history.published["stock.reserved"], history.dead_letters), ([7], []))


if __name__ == "__main__":
    unittest.main()
