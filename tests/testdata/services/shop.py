"""A small service with a database: `web`, `queue`, `migrate` and `prune`.

The variable FAULT makes `web` misbehave: `crash`, `errors`, `tenth`, `leak` or `slow`. HEALTH moves its health path.
QUERY is a statement that each page runs.
"""

import collections
import json
import os
import pathlib
import signal
import sys
import threading
import time
import traceback
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2

FAULT = os.environ.get("FAULT")
RELEASE = f"{os.environ.get('OAST_FLEET')} {os.environ.get('OAST_VERSION')}"


def connect():
    return psycopg2.connect(os.environ["DATABASE_URL"], sslmode="disable")


def execute(statement, *values):
    connection = connect()
    try:
        with connection, connection.cursor() as cursor:
            cursor.execute(statement, values or None)
    finally:
        connection.close()


def migrate():
    execute("CREATE TABLE IF NOT EXISTS starts (release text)")
    execute("INSERT INTO starts VALUES (%s)", RELEASE)
    for path in sorted(pathlib.Path("migrations").iterdir()):
        print("applying", path.name, flush=True)
        execute(path.read_text())


def prune():
    execute("INSERT INTO prunes VALUES (%s)", RELEASE)
    print("pruned by", RELEASE)


def queue():
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    connection = connect()
    connection.autocommit = True
    cursor = connection.cursor()
    while not stopping.wait(0.2):
        cursor.execute(
            "UPDATE orders SET state = 'taken' WHERE id = "
            "(SELECT id FROM orders WHERE state = 'new' LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id, seconds"
        )
        for order, seconds in cursor.fetchall():
            time.sleep(seconds)
            cursor.execute("UPDATE orders SET state = 'done', worker = %s WHERE id = %s", (RELEASE, order))


class Shop(BaseHTTPRequestHandler):
    answers = collections.Counter()
    leaked = []
    failing = None

    def do_GET(self):
        path, _, query = self.path.partition("?")
        status, body = self.answer(path, urllib.parse.unquote(query))
        if path == "/":
            self.answers[status] += 1
        self.send_response(status)
        self.send_header("Content-Length", len(body.encode()))
        self.end_headers()
        self.wfile.write(body.encode())

    def answer(self, path, query):
        if path == "/fail":
            Shop.failing = query
        if path == Shop.failing:
            return 500, "on request"
        if path in ("/healthz", "/ready") and path != os.environ.get("HEALTH", "/healthz"):
            return 404, "moved"
        if path == "/metrics":
            lines = (f'http_requests_total{{code="{code}"}} {self.answers[code]}\n' for code in (200, 500))
            return 200, "# TYPE http_requests_total counter\n" + "".join(lines)
        if path == "/settings":
            files = {file.name: file.read_text() for file in pathlib.Path("/run/oast/files").iterdir()}
            variables = {name: value for name, value in os.environ.items() if name != "DATABASE_URL"}
            return 200, json.dumps({"env": variables, "files": files, "uid": os.getuid()})
        if path == "/database":
            try:
                execute("SELECT count(*) FROM orders")
            except psycopg2.Error as error:
                return 503, str(error)
        if path == "/" and "QUERY" in os.environ:
            try:
                execute(os.environ["QUERY"])
            except psycopg2.Error:
                traceback.print_exc()
                return 500, "no database"
        if path == "/" and FAULT == "tenth" and sum(self.answers.values()) % 10 == 9:
            print("ERROR no price in", os.environ["DATABASE_URL"], flush=True)
            return 500, "no price"
        if path == "/leak" and os.fork() == 0:
            leak()
        if path == "/log":
            print(query, os.environ["DATABASE_URL"], flush=True)
        if path == "/work":
            until = time.thread_time() + 0.05
            while time.thread_time() < until:
                pass
        if path == "/" and FAULT == "errors" and sum(self.answers.values()) % 3 == 2:
            return 500, "no luck"
        return 200, os.environ.get("TITLE", "")

    def log_message(self, *_):
        pass


def leak():
    while True:
        Shop.leaked.append(b"x" * (4 << 20))
        time.sleep(0.3)


def web():
    if FAULT == "crash":
        sys.exit("shop: the price list is missing")
    if FAULT == "slow":
        time.sleep(3)
    if FAULT == "leak":
        threading.Thread(target=leak, daemon=True).start()
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("0.0.0.0", int(os.environ.get("PORT", "3000"))), Shop).serve_forever()


{"web": web, "queue": queue, "migrate": migrate, "prune": prune}[sys.argv[1]]()
