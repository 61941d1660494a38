"""Debits accounts through the outbox, and records the receipts through the inbox, until its input ends."""

import os
import sys
import threading
import time

import psycopg
from meshbus import Event, MeshError, Service
from psycopg_pool import ConnectionPool

DEBIT = """WITH request AS (DELETE FROM requests WHERE id =
        (SELECT id FROM requests ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id)
    UPDATE accounts SET debited = debited + request.id FROM request
    WHERE accounts.id = request.id % 100 RETURNING request.id"""

url = os.environ["DATABASE_URL"]
pool = ConnectionPool(url, max_size=8, open=True)
payer = Service("payer", emits=["sent"], postgres=url)


@payer.on("payee.received")
def record_receipt(id: int, event: Event):
    with pool.connection() as tx:
        if tx.execute(*payer.inbox_statement(event)).fetchone()[0]:
            tx.execute("INSERT INTO receipts VALUES (%s)", [id])


def debit():
    while True:
        try:
            with pool.connection() as tx:
                for [id] in (requests := tx.execute(DEBIT).fetchall()):
                    tx.execute(*payer.blocking.outbox_statement("sent", id, key=id % 100))
        except (psycopg.Error, MeshError):
            requests = []
        if not requests:
            time.sleep(0.1)


threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
threading.Thread(target=debit, daemon=True).start()
payer.run()
