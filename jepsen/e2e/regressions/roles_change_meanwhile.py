#!/usr/bin/env python3
"""Puts that authenticate by the client certificate's common name must not fail while the
administrator concurrently adds and deletes unrelated roles."""

import os
import ssl
import subprocess
import threading

from harness import Member, certs, check, ctl, dir, end

certs()
certs("app", "--usage", "clientAuth")
# The gateway rejects client certificates with a common name, so the administrator's has none.
certs("admin", "--subject", "/O=admin", "--usage", "clientAuth")


def file(name):
    return os.path.join(dir, name)


tls = ssl.create_default_context(cafile=file("ca.crt"))
tls.load_cert_chain(file("admin.crt"), file("admin.key"))
member = Member(
    "--bcrypt-cost",
    "4",
    "--cert-file",
    file("server.crt"),
    "--key-file",
    file("server.key"),
    "--trusted-ca-file",
    file("ca.crt"),
    "--client-cert-auth",
    tls=tls,
)
member.require_passwords(app=(None, "k"))
changes, stop, token = 0, threading.Event(), member.authenticate("root", "root")


def administrate():
    global changes
    while not stop.is_set():
        for path, body in (
            ("auth/role/add", {"name": "other"}),
            ("auth/role/delete", {"role": "other"}),
        ):
            changes += not member.timed(path, body, token)[1]


administrator = threading.Thread(target=administrate, daemon=True)
administrator.start()
errors = []
for i in range(100):
    put = subprocess.run(
        [
            ctl,
            "--endpoints",
            member.url,
            "--cacert",
            file("ca.crt"),
            "--cert",
            file("app.crt"),
            "--key",
            file("app.key"),
            "put",
            f"k{i}",
            "1",
        ],
        capture_output=True,
        text=True,
        timeout=60,
    )
    errors.extend([put.stderr.strip()[-200:]] if put.returncode else [])
stop.set()
administrator.join()
check(
    "puts with a certificate",
    not errors and changes > 10,
    f"{len(errors)} of 100 fail during {changes} changes of roles {errors[:1] or ''}",
)
end()
