#!/usr/bin/env python3
"""The pages that need no login name neither a user nor a client's address. `top` and `doctor`
tell root."""

import contextlib
import http.client
import json
import subprocess
import urllib.request

from harness import Member, b64, check, ctl, end, free_port

ADDRESS = "127.0.0.77"
metrics = f"http://127.0.0.1:{free_port()}"
member = Member(
    "--bcrypt-cost=4",
    "--enable-status-page",
    "--log-level=debug",
    "--memory-budget-bytes=67108864",
    f"--listen-metrics-urls={metrics}",
)
member.require_passwords(payroll=("secret", "a"))
token = member.authenticate("payroll", "secret")


def connect():
    return http.client.HTTPConnection("127.0.0.1", member.port, source_address=(ADDRESS, 0))


def top(user):
    command = [ctl, f"--endpoints={member.url}", f"--user={user}", "top", "--interval=200ms"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


stranger = connect()
stranger.connect()
watches = []


def watch(key):
    connection = connect()
    body = json.dumps({"create_request": {"key": b64(key)}})
    connection.request("POST", "/v3/watch", body, {"Authorization": token})
    watches.append(connection.getresponse())


for _ in range(50):
    watch("a")

screen = top("root:root")
check("root sees the heaviest client", "heaviest client user:payroll" in screen, screen)
check("another user does not", "heaviest client" not in top("payroll:secret"))
pages = [f"{member.url}/{path}" for path in ("metrics", "debug/vars", "debug/requests")]
for url in [*pages, f"{metrics}/metrics", f"{metrics}/status"]:
    text = urllib.request.urlopen(url).read().decode()
    check(f"{url} has no name", "payroll" not in text and ADDRESS not in text)
text = urllib.request.urlopen(f"{metrics}/metrics").read().decode()
check("the sizes remain", 'mainstay_memory_client_bytes{pool="clients",rank="1"}' in text)

while "mainstay_memory_rejected_recently 1" not in text and len(watches) < 500:
    with contextlib.suppress(OSError):
        watch("a" * 500_000)
    text = urllib.request.urlopen(f"{metrics}/metrics").read().decode()
command = [ctl, f"--endpoints={member.url}", "--user=root:root", "doctor"]
report = subprocess.run(command, capture_output=True, text=True).stdout
check(
    "the doctor names the client that fills the budget", "payroll uses the most" in report, report
)
end()
