"""A list of notes in PostgreSQL. The argument is `serve` or `migrate`."""

import os
import signal
import sys
import traceback
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2

HEADING = "Notes"
MAX_NOTE_BYTES = 4096


@contextmanager
def transaction():
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as connection, connection:
        yield connection.cursor()


def migrate():
    with transaction() as db:
        db.execute("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)")
        for file in sorted(Path("migrations").glob("*.sql")):
            db.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [file.name])
            if db.rowcount:
                db.execute(file.read_text())
                print("applied", file.name)


class Notes(BaseHTTPRequestHandler):
    def route(self):
        if self.path == "/healthz":
            return 200, "ok"
        if self.path != "/":
            return 404, "not found"
        with transaction() as db:
            if self.command == "POST":
                length = int(self.headers.get("Content-Length", 0))
                if not 0 <= length <= MAX_NOTE_BYTES:
                    return 413, "too long"
                db.execute("INSERT INTO notes (body) VALUES (%s)", [self.rfile.read(length).decode()])
                return 201, "saved"
            db.execute("SELECT body FROM notes ORDER BY id")
            return 200, "\n".join([HEADING, *(body for (body,) in db)])

    def answer(self):
        try:
            status, text = self.route()
        except Exception:
            traceback.print_exc()
            status, text = 500, "internal error"
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())

    do_GET = do_POST = answer

    def log_request(self, *_):
        """Only errors are logged."""


def serve():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer(("", 8080), Notes).serve_forever()


{"serve": serve, "migrate": migrate}[sys.argv[1]]()
