#!/usr/bin/env python3
"""A load balancer whose backend is down for two seconds accepts each connection and immediately
closes it. A put that starts during that time must succeed once the member is back."""

import socket
import subprocess
import threading
import time

from harness import Member, check, ctl, end

member = Member()
back = closed = 0


def pump(source, target):
    try:
        while data := source.recv(65536):
            target.sendall(data)
    except OSError:
        pass
    for each in source, target:
        try:
            each.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass


def balance(listener):
    global back, closed
    while True:
        client = listener.accept()[0]
        # The outage counts from the first connection, because the client may be slow to start.
        if not closed:
            back = time.time() + 2
        if time.time() < back:
            client.close()
            closed += 1
            continue
        backend = socket.create_connection(("127.0.0.1", member.port))
        for pair in (client, backend), (backend, client):
            threading.Thread(target=pump, args=pair, daemon=True).start()


listener = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=balance, args=(listener,), daemon=True).start()
for i in range(2):
    closed, began = 0, time.time()
    put = subprocess.run(
        [ctl, "--endpoints", f"127.0.0.1:{listener.getsockname()[1]}", "put", "a", str(i)],
        capture_output=True,
        text=True,
        timeout=60,
    )
    details = f"after {time.time() - began:.1f} s and {closed} closed connections {put.stderr.strip()[-200:]}"
    check("a put waits for the member", put.returncode == 0 and closed > 0, details)
end()
