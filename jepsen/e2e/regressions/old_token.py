#!/usr/bin/env python3
"""After a password leak, the administrator deletes and recreates the user. The old user's JWT must
no longer be able to read keys through any RPC."""

import os
import subprocess
import urllib.error

from harness import Member, b64, check, dir, end

key, public = os.path.join(dir, "key"), os.path.join(dir, "public")
subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, stderr=subprocess.DEVNULL)
subprocess.run(
    ["openssl", "rsa", "-in", key, "-pubout", "-out", public], check=True, stderr=subprocess.DEVNULL
)
member = Member(
    "--bcrypt-cost",
    "4",
    "--auth-token",
    f"jwt,pub-key={public},priv-key={key},sign-method=RS256,ttl=10m",
)


def first_line(path, body, token):
    """Returns the first line of a response, or of the error."""
    try:
        return member.open(path, body, token).readline().decode()
    except urllib.error.HTTPError as rejection:
        return rejection.read().decode()
    except OSError as failure:
        return str(failure)


member.put("secret/1", "before")
member.require_passwords(bob=("leaked", "secret/"))
old, root = member.authenticate("bob", "leaked"), member.authenticate("root", "root")
check(
    "the token reads while its user exists",
    b64("before") in first_line("kv/range", {"key": b64("secret/1")}, old),
)
for path, body in (
    ("user/delete", {"name": "bob"}),
    ("user/add", {"name": "bob", "password": "new"}),
    ("user/grant", {"user": "bob", "role": "bob"}),
):
    member.post(f"auth/{path}", body, member.authenticate("root", "root"))
member.put("secret/1", "after", member.authenticate("root", "root"))
reads = [
    ("kv/range", {"key": b64("secret/1")}),
    ("election/leader", {"name": b64("secret")}),
    ("election/observe", {"name": b64("secret")}),
    ("watch", {"create_request": {"key": b64("secret/1"), "start_revision": 1}}),
]
for path, body in reads:
    response = first_line(path, body, old)
    check(
        f"the old token reads nothing by {path}",
        b64("after") not in response and b64("before") not in response,
        response.strip()[:150],
    )
response = first_line(
    "election/observe", {"name": b64("secret")}, member.authenticate("bob", "new")
)
check("a new token reads by election/observe", b64("after") in response)
end()
