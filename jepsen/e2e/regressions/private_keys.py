#!/usr/bin/env python3
"""A member serves with the private keys that etcd loads, and names the cause for one that it cannot
use. No error has any part of a key."""

import os
import ssl
import subprocess
from pathlib import Path

import harness
from harness import check

FLAGS = ["--cert-file=cert.pem", "--key-file=key.pem"]


def openssl(words):
    subprocess.run(["openssl", *words.split()], check=True, capture_output=True)


def certify():
    openssl("req -x509 -key key.pem -subj /CN=test -out cert.pem")


def serves(what, *flags):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.load_verify_locations("cert.pem")
    member = harness.Member(*FLAGS, *flags, tls=tls)
    check(f"a member serves with {what}", "header" in member.put("key"))
    member.stop()


def refuses(what, cause):
    command = harness.member_command(scheme="https")
    command.insert(1, "check-config")
    done = subprocess.run([*command, *FLAGS], capture_output=True, text=True)
    check(f"{what} is refused", done.returncode == 1 and cause in done.stderr, done.stderr[-200:])
    secret = max(Path("key.pem").read_text().replace("\\n", " ").split(), key=len)[-20:]
    notations = [secret, secret.encode().hex(), ", ".join(map(str, secret.encode()))]
    check("the error does not quote it", not any(it in done.stderr for it in notations))


os.chdir(harness.dir)
key = Path("key.pem")
openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2432 -out key.pem")
openssl("rsa -in key.pem -RSAPublicKey_out -out public.pem")
certify()
jwt = "--auth-token=jwt,sign-method=RS256,priv-key=key.pem,pub-key=public.pem"
serves("RSA of an unusual size, and its RSA PUBLIC KEY for JWTs", jwt)

for curve in ("prime256v1", "secp521r1"):
    openssl(f"ecparam -name {curve} -genkey -out full.pem")
    openssl("ec -in full.pem -no_public -out bare.pem")
    openssl("pkcs8 -topk8 -nocrypt -in bare.pem -out key.pem")
    certify()
    key.write_text(key.read_text().replace(" PRIVATE", " EC PRIVATE"))
    serves(f"{curve} without its public part, as Java writes it, under another label")

key.write_text(Path("full.pem").read_text().replace("\n", "\\n"))
refuses("a key with escaped newlines", "key.pem: line 1")
openssl("pkey -in full.pem -aes128 -passout pass:test -out key.pem")
refuses("an encrypted key", "is encrypted")
openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:1024 -out key.pem")
refuses("a weak key", "2,048 to 8,192 bits")
harness.end()
