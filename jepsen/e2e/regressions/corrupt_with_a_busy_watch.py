#!/usr/bin/env python3
"""A CORRUPT alarm is raised for a member while one of its watches is blocked on a slow client. The
watch requires a leader, like those of Kubernetes, so it must fail with the error instead of
continuing to deliver the member's data."""

import http.client
import json

from harness import Member, b64, check, end

PUTS = 300
member = Member()
own = member.put("other")["header"]["member_id"]
connection = http.client.HTTPConnection("127.0.0.1", member.port, timeout=10)
connection.request(
    "POST",
    "/v3/watch",
    json.dumps({"create_request": {"key": b64("k")}}),
    {"Grpc-Metadata-hasleader": "true"},
)
watch = connection.getresponse()
watch.readline()
for _ in range(PUTS):
    member.put("k", "v" * 100_000)
member.post("maintenance/alarm", {"action": "ACTIVATE", "memberID": own, "alarm": "CORRUPT"})
events, last = 0, {}
try:
    while "error" not in last and (line := watch.readline()):
        last = json.loads(line)
        events += len(last.get("result", {}).get("events", []))
except OSError as failure:
    print(failure)
check(
    "the watch ends with the error", "corrupt" in json.dumps(last.get("error")), last.get("error")
)
check("the watch gets only the events that were on their way", events < PUTS, f"{events} of {PUTS}")
end()
