#!/usr/bin/env python3
"""A page from another site can neither read nor write keys. Other clients are not affected."""

import http.client
import json

from harness import Member, b64, check, end, free_port, until

WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": b64("sixteen bytes..."),
}


def ask(port, method, path, headers, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request(method, path, body, headers)
    return connection.getresponse()


def expect(member, status, origin, host=None):
    """Sends a put, a preflight request and a WebSocket handshake."""
    headers = {"Host": host or f"127.0.0.1:{member.port}"} | ({"Origin": origin} if origin else {})
    key = {"key": b64(f"{origin} {host}")}
    put = ask(member.port, "POST", "/v3/kv/put", headers, json.dumps(key))
    got = {
        "put": put.status,
        "written": "kvs" in member.post("kv/range", key),
        "readable": put.getheader("Access-Control-Allow-Origin") is not None,
        "preflight": ask(member.port, "OPTIONS", "/v3/kv/put", headers).status,
        "websocket": ask(member.port, "GET", "/v3/watch", headers | WEBSOCKET).status,
    }
    wanted = {
        "put": status,
        "written": status == 200,
        "readable": status == 200 and origin is not None,
        "preflight": status,
        "websocket": 101 if status == 200 else status,
    }
    check(f"Origin {origin} at Host {host} gets {status}", got == wanted, got)


metrics = free_port()
member = Member(
    "--advertise-client-urls=http://DB.example:2379",
    "--enable-status-page",
    f"--listen-metrics-urls=http://127.0.0.1:{metrics}",
)
expect(member, 200, None, "balancer.example")
for origin in ("http://localhost:3000", "https://127.0.0.2", "http://[::1]:8080"):
    expect(member, 200, origin)
for host in ("db.example:2379", "192.0.2.1:2379", "[2001:db8::1]:2379"):
    expect(member, 200, f"http://{host}", host)
expect(member, 200, "https://db.example", "DB.example:443")
for origin in (
    "https://page.example",
    "null",
    "localhost",
    "http://localhost.page.example",
    "http://127.0.0.1.page.example",
    f"http://0.0.0.0:{member.port}",
):
    expect(member, 403, origin)
expect(member, 403, "http://db.example:8080", "db.example:2379")
expect(member, 421, "http://rebound.example:2379", "rebound.example:2379")

order = ask(member.port, "POST", "/mainstay/switch/order", {"Origin": "https://page.example"}, "{}")
check("a page cannot order a switch", order.status == 403, order.status)


def shows_prefix(host):
    member.put("/payroll/a")
    return b"/payroll" in ask(metrics, "GET", "/status", {"Host": host}).read()


check("the status page shows prefixes at an address", until(lambda: shows_prefix("127.0.0.1")))
check("and none under a foreign name", not shows_prefix("rebound.example"))

member = Member("--cors=https://app.example:443", "--host-whitelist=proxy.example")
expect(member, 200, "https://app.example", "any.example")
expect(member, 403, "http://app.example")
expect(member, 200, "http://proxy.example", "proxy.example")
expect(member, 421, "http://rebound.example", "rebound.example")
expect(member, 200, None, "rebound.example")

member = Member("--cors=*")
expect(member, 200, "https://page.example")
member = Member("--host-whitelist=*")
expect(member, 200, "http://any.example", "any.example")
expect(member, 403, "https://page.example")
end()
