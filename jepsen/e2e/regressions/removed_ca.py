#!/usr/bin/env python3
"""A connection ends when its CA has been absent for 30 s from a file that parses. The connections of
the other CAs stay, and so do all connections while the file is broken."""

import http.client
import os
import ssl
import time
from pathlib import Path

import harness
from harness import check

os.chdir(harness.dir)
for ca in ("kept", "removed"):
    harness.certs(ca, "--ca", ca)
    harness.certs(f"{ca}-leaf", "--ca", ca, "--names", "IP:127.0.0.1")
kept, removed = (Path(f"{ca}.crt").read_text() for ca in ("kept", "removed"))


def context(ca):
    tls = ssl.create_default_context(cafile="kept.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    tls.load_cert_chain(f"{ca}-leaf.crt", f"{ca}-leaf.key")
    return tls


def start(ca_file):
    Path(ca_file).write_text(kept + removed)
    flags = ["--cert-file=kept-leaf.crt", "--key-file=kept-leaf.key"]
    return harness.Member(*flags, f"--trusted-ca-file={ca_file}", tls=context("kept"))


def connect(member, ca):
    connection = http.client.HTTPSConnection("127.0.0.1", member.port, context=context(ca))
    connection.connect()
    connection.auto_open = False
    return connection


def is_served(connection):
    try:
        connection.request("GET", "/version")
        return b"etcdserver" in connection.getresponse().read()
    except harness.FAILURES:
        return False


rotated, broken = start("rotated.crt"), start("broken.crt")
doomed = connect(rotated, "removed")
spared = [connect(rotated, "kept"), connect(broken, "removed")]
check("at first, both CAs are served", all(map(is_served, [doomed, *spared])))

removed_at = time.monotonic()
Path("broken.crt").write_text(kept + removed[:100])
Path("rotated.crt").write_text(kept)
has_ended = harness.until(lambda: all(map(is_served, spared)) and not is_served(doomed), pause=1)
waited = time.monotonic() - removed_at
check("the connection of the removed CA ends, but not before 30 s", has_ended and waited >= 30)
time.sleep(3)
check("the other connections stay", all(map(is_served, spared)))
harness.end()
