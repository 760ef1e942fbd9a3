#!/usr/bin/env python3
"""A JWT from a future auth revision would survive a new password, so it is rejected. A member that
only lags must accept a fresh token."""

import base64
import hmac
import http.client
import json
import signal
import subprocess

from harness import b64, check, dir, end, free_port, member_command, spawn, until

SECRET = b"a secret"
with open(f"{dir}/key", "wb") as file:
    file.write(SECRET)
ports = [free_port() for _ in range(3)]
peers = {f"m{port}": f"http://127.0.0.1:{free_port()}" for port in ports}
processes = {}
for port, (name, peer) in zip(ports, peers.items(), strict=True):
    flags = [
        f"--name={name}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        "--initial-cluster=" + ",".join(f"{name}={url}" for name, url in peers.items()),
        f"--auth-token=jwt,sign-method=HS256,priv-key={dir}/key",
        "--bcrypt-cost=4",
    ]
    processes[port] = spawn([*member_command(port), *flags], stderr=subprocess.DEVNULL)


def send(port, path, body, token=None):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    headers = {"Authorization": token} if token else {}
    connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
    return connection


def post(*request):
    return json.load(send(*request).getresponse())


def signed(revision):
    """Makes a token as an outside issuer does, without Mainstay's own claim about the password."""

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    parts = [{"alg": "HS256", "typ": "JWT"}, {"username": "root", "revision": revision}]
    text = b".".join(encode(json.dumps(part).encode()) for part in parts)
    return (text + b"." + encode(hmac.digest(SECRET, text, "sha256"))).decode()


def leads(port):
    status = post(port, "maintenance/status", {})
    return status["leader"] == status["header"]["member_id"]


key = {"key": b64("k")}
local_read = key | {"serializable": True}
root = {"name": "root", "password": "root"}
for port in ports:
    assert until(lambda port=port: "header" in post(port, "kv/put", key))
leader = until(lambda: next(filter(leads, ports), None))
follower = next(port for port in ports if port != leader)
check("without authentication, no token matters", "kvs" in post(leader, "kv/range", key, signed(9)))

post(leader, "auth/user/add", root)
post(leader, "auth/user/grant", {"user": "root", "role": "root"})
for turn in range(5):
    processes[follower].send_signal(signal.SIGSTOP)
    if turn == 0:
        post(leader, "auth/enable", {})
    token = post(leader, "auth/authenticate", root)["token"]
    post(leader, "auth/role/add", {"name": f"role{turn}"}, token)
    token = post(leader, "auth/authenticate", root)["token"]
    waiting = send(follower, "kv/range", local_read, token)
    processes[follower].send_signal(signal.SIGCONT)
    response = json.load(waiting.getresponse())
    check("a lagging member accepts a fresh token", "kvs" in response, response.get("message", ""))

revision = int(post(leader, "auth/status", {}, token)["authRevision"])
for port in (leader, follower):
    check("a current token reads", "kvs" in post(port, "kv/range", key, signed(revision)))
    for future in (revision + 1, 1e30):
        for path, body in (("kv/range", local_read), ("kv/put", key), ("auth/user/list", {})):
            message = post(port, path, body, signed(future)).get("message", "")
            check(f"{path} rejects revision {future}", "invalid auth token" in message, message)
end()
