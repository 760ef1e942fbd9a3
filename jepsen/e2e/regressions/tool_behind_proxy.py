#!/usr/bin/env python3
"""mainstayctl must obey HTTPS_PROXY and NO_PROXY as etcdctl does."""

import contextlib
import select
import socket
import socketserver
import subprocess
import threading

from harness import Member, b64, check, ctl, end, free_port

member = Member()
member.put("k", "v")
requests = []


class Tunnel(socketserver.StreamRequestHandler):
    """Leads to the member, whatever the request names, unless it has a wrong password."""

    def handle(self):
        head = "".join(iter(lambda: self.rfile.readline().decode() or "\r\n", "\r\n"))
        requests.append(head)
        if b64("user:wrong") in head:
            return self.wfile.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        with socket.create_connection(("127.0.0.1", member.port)) as server:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nVia: test\r\n\r\n")
            other = {server: self.request, self.request: server}
            with contextlib.suppress(OSError):
                while data := (ready := select.select(other, [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)


at = ("127.0.0.1", free_port())
proxy = socketserver.ThreadingTCPServer(at, Tunnel)
proxy.daemon_threads = True
threading.Thread(target=proxy.serve_forever, daemon=True).start()
address = "{}:{}".format(*at)


def get(host, timeout="30s", **variables):
    """Returns all output of a read from the member under the name `host`."""
    requests.clear()
    command = [ctl, f"--endpoints={host}:{member.port}", f"--command-timeout={timeout}", "get", "k"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    return done.stdout + done.stderr


text = get("store.invalid", https_proxy=f"http://user:p%40ss@{address}")
check("the proxy resolves the name", text == "k\nv\n", repr(text))
check("it gets the password", any(b64("user:p@ss") in head for head in requests))

text = get("store.invalid", "2s", HTTPS_PROXY=f"user:wrong@{address}")
check("a refusal is explained without the password", "407" in text and "wrong" not in text, text)

# A connection to 0.0.0.0 reaches this machine, although that is no loopback address.
for host, variables, is_proxied in [
    ("0.0.0.0", {"HTTPS_PROXY": address}, True),
    ("0.0.0.0", {"HTTPS_PROXY": address, "NO_PROXY": "a.b,0.0.0.0/8"}, False),
    ("0.0.0.0", {"HTTP_PROXY": address, "ALL_PROXY": address}, False),
    ("localhost", {"HTTPS_PROXY": address}, False),
]:
    text = get(host, **variables)
    check(f"{host} with {variables}", text == "k\nv\n" and bool(requests) == is_proxied, repr(text))
end()
