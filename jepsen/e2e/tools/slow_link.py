#!/usr/bin/env python3
"""A TCP proxy with limited bandwidth.

Use: slow_link.py HOST:PORT TARGET_HOST:PORT BYTES_PER_SECOND
"""

import contextlib
import socket
import sys
import threading
import time

own, target = [(host, int(port)) for host, port in (it.split(":") for it in sys.argv[1:3])]


def copy(source, sink):
    with contextlib.suppress(OSError):
        while data := source.recv(8192):
            sink.sendall(data)
            time.sleep(len(data) / int(sys.argv[3]))
        sink.shutdown(socket.SHUT_WR)


listener = socket.create_server(own)
while True:
    near, far = listener.accept()[0], socket.create_connection(target)
    for pair in (near, far), (far, near):
        threading.Thread(target=copy, args=pair, daemon=True).start()
