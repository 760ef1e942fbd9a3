#!/usr/bin/env python3
"""A program puts keys with a client certificate whose common name is its user. The administrator adds and deletes other
roles meanwhile. No put may fail. Use: roles_change_meanwhile.py SERVER"""
import os
import ssl
import subprocess
import threading

import harness as this
from harness import Member, check, ctl, end


def openssl(*arguments):
    subprocess.run(["openssl", *arguments], cwd=this.dir, check=True, stderr=subprocess.DEVNULL)


NEW = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"
openssl("req", "-x509", *NEW, "-keyout", "ca.key", "-out", "ca.crt", "-subj", "/CN=ca", "-days", "9")
with open(os.path.join(this.dir, "names"), "w") as names:
    names.write("subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n")
# The gateway takes no client certificate with a common name, so the administrator's has none.
for name, subject in ("server", "/CN=server"), ("app", "/CN=app"), ("admin", "/O=admin"):
    openssl("req", *NEW, "-keyout", f"{name}.key", "-out", f"{name}.csr", "-subj", subject)
    openssl("x509", "-req", "-in", f"{name}.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial", "-days", "9", "-out", f"{name}.crt", "-extfile", "names")


def file(name):
    return os.path.join(this.dir, name)


tls = ssl.create_default_context(cafile=file("ca.crt"))
tls.load_cert_chain(file("admin.crt"), file("admin.key"))
member = Member("--bcrypt-cost", "4", "--cert-file", file("server.crt"), "--key-file", file("server.key"),
                "--trusted-ca-file", file("ca.crt"), "--client-cert-auth", tls=tls)
member.require_passwords(app=(None, "k"))
changes, stop, token = 0, threading.Event(), member.authenticate("root", "root")


def administrate():
    global changes
    while not stop.is_set():
        for path, body in ("auth/role/add", {"name": "other"}), ("auth/role/delete", {"role": "other"}):
            changes += not member.timed(path, body, token)[1]


administrator = threading.Thread(target=administrate, daemon=True)
administrator.start()
errors = []
for i in range(100):
    put = subprocess.run([ctl, "--endpoints", member.url, "--cacert", file("ca.crt"), "--cert", file("app.crt"), "--key", file("app.key"), "put", f"k{i}", "1"],
                         capture_output=True, text=True, timeout=60)
    errors.extend([put.stderr.strip()[-200:]] if put.returncode else [])
stop.set()
administrator.join()
check("puts with a certificate", not errors and changes > 10, f"{len(errors)} of 100 fail during {changes} changes of roles {errors[:1] or ''}")
end()
