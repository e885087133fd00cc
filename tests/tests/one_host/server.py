"""A web application that reports what reaches it, and what it can reach."""

import http.server
import os
import socket
import time

VERSION = "one"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.headers["Upgrade"] == "websocket":
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n")
            self.wfile.write(b"Connection: Upgrade\r\n\r\n")
            self.wfile.write(b"echo " + self.rfile.readline())
            self.close_connection = True
            return
        action, _, argument = self.path[1:].partition("/")
        body = f"{VERSION} {self.act(action, argument)}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def act(self, action, argument):
        if action == "slow":
            time.sleep(2)
        elif action == "dial":
            host, port = argument.split(":")
            try:
                socket.create_connection((host, int(port)), 10).close()
            except OSError as error:
                return type(error).__name__
            return "connected"
        return f"{self.headers['X-Forwarded-For']} {self.headers['X-Forwarded-Proto']}"


http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
