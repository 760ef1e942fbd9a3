"""A DNS server for tests. It answers from a list of records, and with NXDOMAIN for other names.

Use: dns_server.py ADDRESS FILE
Each line of the file is a record: `A NAME ADDRESS`, `PTR ADDRESS NAME` or `SRV NAME PORT HOST`. The
file is reread for each query, so a test can change the records.
"""

import ipaddress
import socket
import struct
import sys

TYPES = {1: "A", 12: "PTR", 33: "SRV"}


def encoded(name):
    labels = [label.encode() for label in name.rstrip(".").split(".")]
    return b"".join(bytes([len(label)]) + label for label in labels) + b"\0"


def records(path):
    """Yields the type, the lower-case name and the encoded value of each record."""
    for line in open(path):
        match line.split():
            case ["A", name, address]:
                yield "A", name.lower(), ipaddress.ip_address(address).packed
            case ["PTR", address, name]:
                yield "PTR", ipaddress.ip_address(address).reverse_pointer, encoded(name)
            case ["SRV", name, port, host]:
                yield "SRV", name.lower(), struct.pack("!HHH", 0, 0, int(port)) + encoded(host)


def answer(question, path):
    identity, labels, at = question[:2], [], 12
    while question[at]:
        labels.append(question[at + 1 : at + 1 + question[at]].decode())
        at += 1 + question[at]
    (kind,) = struct.unpack("!H", question[at + 1 : at + 3])
    known = [
        (type, value) for type, name, value in records(path) if name == ".".join(labels).lower()
    ]
    found = [value for type, value in known if type == TYPES.get(kind)]
    print(TYPES.get(kind, kind), ".".join(labels), len(found), flush=True)
    code = 0 if known else 3  # 3: the name does not exist
    head = identity + struct.pack("!HHHHH", 0x8580 | code, 1, len(found), 0, 0)
    values = [b"\xc0\x0c" + struct.pack("!HHIH", kind, 1, 0, len(value)) + value for value in found]
    return head + question[12 : at + 5] + b"".join(values)


server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
print("listening", flush=True)
while True:
    question, client = server.recvfrom(4096)
    server.sendto(answer(question, sys.argv[2]), client)
