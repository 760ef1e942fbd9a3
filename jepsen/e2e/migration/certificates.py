#!/usr/bin/env python3
"""Mainstay serves each safe kind of client that etcd serves: every key, signature and curve.

`mainstayctl switch --check` reports a certificate that is too weak for Mainstay.
"""

import os
import ssl
import subprocess
import urllib.request
from pathlib import Path

import harness

KEYS = {f"P-{bits}": f"ec -pkeyopt ec_paramgen_curve:P-{bits}" for bits in (256, 384, 521)}
KEYS |= {"rsa": "rsa", "ed25519": "ed25519", "rsa-e3": "rsa -pkeyopt rsa_keygen_pubexp:3"}
WEAK = {"rsa1024": "rsa -pkeyopt rsa_keygen_bits:1024"}
HASHES = ["-sha256", "-sha384", "-sha512"]
PSS = [f"{it} -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest" for it in HASHES]
SIGNATURES = {"rsa": HASHES + PSS, "ed25519": [""]}
# We have no key exchange on P-521. Every client must support P-256 (RFC 8446, section 9.1).
CURVES = ["prime256v1", "secp384r1", "X25519"]
VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]


def openssl(words):
    return subprocess.run(["openssl", *words.split()], check=True, capture_output=True).stdout


def issue(key, ca, signature=""):
    """Returns the name of a file with a new certificate and its key."""
    path = Path(f"{key} by {ca} {signature}")
    certificate = openssl(
        f"req -x509 -key {key} -CA {ca}.ca -CAkey {ca} -subj /CN=client {signature} "
        "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    )
    path.write_bytes(certificate + Path(key).read_bytes())
    return str(path)


def context(certificate, version=VERSIONS[1], curve=None):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations("rsa.ca")
    tls.maximum_version = version
    tls.load_cert_chain(certificate)
    if curve:
        tls.set_ecdh_curve(curve)
    return tls


def served(member):
    def is_served(client):
        try:
            return urllib.request.urlopen(f"{member.url}/version", context=context(*client))
        except OSError:
            return False

    return set(filter(is_served, clients))


def switch(certificate, *flags):
    command = [harness.ctl, "switch", f"--endpoints={member.url}", "--cacert=rsa.ca", *flags]
    command += [f"--cert={certificate}", f"--key={certificate}"]
    return subprocess.run(command, capture_output=True, text=True)


script = Path(__file__).resolve().parents[3] / "scripts/etcd"
etcd = subprocess.check_output(script, text=True).strip() + "/etcd"
# The ports beside etcd's are not reserved, so the test needs a network of its own.
harness.isolate()
os.chdir(harness.dir)
with open("all.ca", "wb") as bundle:
    for name, kind in (KEYS | WEAK).items():
        openssl(f"genpkey -algorithm {kind} -out {name}")
        openssl(f"req -x509 -key {name} -subj /CN={name} -out {name}.ca")
        bundle.write(Path(f"{name}.ca").read_bytes())
usual = issue("rsa-e3", "rsa")
clients = [(issue("P-256", ca, it),) for ca in KEYS for it in SIGNATURES.get(ca, HASHES)]
clients += [(issue(key, "P-256"), version) for key in KEYS for version in VERSIONS]
clients += [(usual, version, curve) for curve in CURVES for version in VERSIONS]

own = issue("rsa", "rsa")
flags = [f"--cert-file={own}", f"--key-file={own}", "--trusted-ca-file=all.ca"]
member = harness.Member(*flags, "--client-cert-auth", f"--etcd-programs={etcd}", tls=context(usual))
by_mainstay = served(member)
back = switch(own, "--back")
harness.check("etcd takes over", back.returncode == 0, back.stderr)
by_etcd = served(member)
harness.check(f"etcd serves {len(by_etcd)} of {len(clients)} clients", len(by_etcd) > 30)
harness.check("Mainstay serves them too", by_etcd <= by_mainstay, by_etcd - by_mainstay or "")
harness.check("the check passes", switch(own, "--check").returncode == 0)
checked = switch(issue("P-256", "rsa1024"), "--check")
is_rejected = "rejected the certificate" in checked.stderr
harness.check("the check fails with a weak CA", is_rejected, checked.stderr)
member.require_passwords(client=("", "k"))
checked = switch(own, "--check")
harness.check("and without the role root", "role root" in checked.stderr, checked.stderr)
harness.end()
