"""Sends the requests in a file to a server, and compares the responses with another server's.

Use: responses.py ask REQUESTS CLIENT-URL PEER-URL
         prints the responses as JSON, one line per request
     responses.py compare KNOWN VERSION OURS THEIRS
         compares two such outputs; KNOWN lists the expected differences

The request format is described at the top of `responses.requests`. Each response is flattened to a
map from place (`status`, `header allow`, `body .message`) to value. IDs, tokens, ports and sizes
always differ between servers, so we compare only their presence.
"""

import fnmatch
import http.client
import json
import re
import sys
from urllib.parse import urlsplit

# These differ between any two servers, or between two responses of one server.
BLANK = {
    "member_id",
    "cluster_id",
    "raft_term",
    "ID",
    "leader",
    "token",
    "raftIndex",
    "raftAppliedIndex",
    "raftTerm",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "hash",
    "id",
    "Now",
    "name",
    "cmdline",
    "memstats",
}
IGNORED_HEADERS = {"date", "content-length", "transfer-encoding", "connection"}


def flat(value, place, out):
    """Writes each leaf of a JSON value to `out`, under its place."""
    if isinstance(value, dict):
        out[place or "."] = "{}"
        for key, inner in value.items():
            flat("…" if key in BLANK else inner, f"{place}.{key}", out)
    elif isinstance(value, list):
        out[place or "."] = f"[{len(value)}]"
        # Members are listed by ID, which differs between servers, so sort learners last.
        for number, inner in enumerate(
            sorted(value, key=lambda it: isinstance(it, dict) and it.get("isLearner", False))
        ):
            flat(inner, f"{place}[{number}]", out)
    else:
        out[place or "."] = plain(value) if isinstance(value, str) else value


def plain(text):
    """Masks ports and IDs, and normalizes spaces, which etcd's JSON library varies in kind and
    number."""
    text = re.sub(r"(127\.0\.0\.1|localhost):\d+", r"\1:PORT", text)
    return re.sub(
        r"[ \u00a0]+", " ", re.sub(r"\b[0-9a-f]{12,16}\b|\b\d{12,}\b", "ID", text)
    ).rstrip(" ")


class Server:
    """One server, and the values of the placeholders that later requests use: `{self}`, `{added}`,
    and `{alice}` for that user's token."""

    def __init__(self, client, peer):
        self.ports = {"": client, "peer:": peer}
        self.names = {}

    def send(self, line):
        method, path, *rest = line.split(" ", 2)
        body = rest[0] if rest else ""
        headers = {}
        while body[:1] in ("@", "+"):
            option, _, body = body.partition(" ")
            if option[0] == "@":
                headers["Authorization"] = self.names.get(f"{{{option[1:]}}}", option[1:])
            else:
                name, _, value = option[1:].partition(":")
                headers[name] = value.replace("_", " ")
        for name, value in self.names.items():
            path, body = path.replace(name, value), body.replace(name, value)
            headers = {header: text.replace(name, value) for header, text in headers.items()}
        body = re.sub(r"\{A\*(\d+)\}", lambda it: "A" * int(it[1]), body)
        # A stream may stay open forever, so `METHOD:N` says how many lines to read.
        method, _, lines = method.partition(":")
        port = "peer:" if path.startswith("peer:") else ""
        connection = http.client.HTTPConnection(urlsplit(self.ports[port]).netloc, timeout=30)
        connection.request(method, path.removeprefix(port), body.encode(), headers)
        try:
            reply = connection.getresponse()
            raw = b"".join(reply.readline() for _ in range(int(lines))) if lines else reply.read()
        except http.client.RemoteDisconnected:
            return {"status": "the connection was closed"}
        finally:
            connection.close()
        response = {"status": reply.status}
        for name, value in reply.getheaders():
            if name.lower() not in IGNORED_HEADERS:
                key = f"header {name.lower()}"
                response[key] = (
                    f"{response[key]}, {plain(value)}" if key in response else plain(value)
                )
        text = raw.decode(errors="replace")
        if reply.status == 301:
            # Binaries built with older Go releases redirect with 301 instead of 307.
            response["status"], text = 307, text.replace("Moved Permanently", "Temporary Redirect")
        try:
            values = (
                [json.loads(part) for part in text.splitlines()] if lines else [json.loads(text)]
            )
        except ValueError:
            # A verbose health probe lists its checks in arbitrary order.
            text = "".join(sorted(text.splitlines(keepends=True))) if "[+]" in text else text
            response["body"] = "…" if path.startswith("/metrics") else plain(text)
            return response
        for number, value in enumerate(values):
            self.remember(value, body)
            leaves = {}
            flat(value, "", leaves)
            response.update({f"body{number or ''} {place}": leaf for place, leaf in leaves.items()})
        return response

    def remember(self, value, body):
        if not isinstance(value, dict):
            return
        if "token" in value:
            self.names[f"{{{json.loads(body)['name']}}}"] = value["token"]
        if "member" in value:
            self.names["{added}"] = value["member"]["ID"]
        elif "members" in value:
            self.names.setdefault(
                "{self}", next(member["ID"] for member in value["members"] if "name" in member)
            )


def ask(requests, client, peer):
    server = Server(client, peer)
    for line in open(requests, encoding="utf-8"):
        line = line.rstrip("\n")
        if line and not line.startswith("#"):
            print(json.dumps([line, server.send(line)], ensure_ascii=False, sort_keys=True))


def compare(known, version, ours, theirs):
    """Prints the differences that `known` doesn't allow, and the unused rows of `known`. Returns
    True if there are neither."""
    rows = []
    for line in open(known, encoding="utf-8"):
        if line.strip() and not line.startswith("#"):
            versions, request, difference, reason = line.rstrip("\n").split("\t")
            if any(fnmatch.fnmatch(version, each) for each in versions.split()):
                rows.append([re.compile(request), re.compile(difference), reason, 0])
    pairs = list(
        zip(
            map(json.loads, open(ours, encoding="utf-8")),
            map(json.loads, open(theirs, encoding="utf-8")),
            strict=True,
        )
    )
    bad = 0
    for (line, mine), (other, yours) in pairs:
        assert line == other, f"the files belong to different requests: {line}, {other}"
        for place in sorted(mine.keys() | yours.keys()):
            if mine.get(place) == yours.get(place):
                continue
            difference = f"{place}: {yours.get(place)} -> {mine.get(place)}"
            rows_here = [row for row in rows if row[0].search(line) and row[1].match(difference)]
            for row in rows_here:
                row[3] += 1
            if not rows_here:
                bad += 1
                print(
                    f"FAILED: {line[:150]}\n  {place}\n    expected: {yours.get(place)!r}\n    got:      {mine.get(place)!r}"
                )
    for request, difference, reason, used in rows:
        if not used:
            bad += 1
            print(
                f"FAILED: no response differs as responses.known says: {request.pattern} {difference.pattern} ({reason})"
            )
    print(
        f"{len(pairs)} requests, {bad} unexpected differences from etcd {version}, {sum(row[3] for row in rows)} known ones"
    )
    return bad == 0 and bool(pairs)


if __name__ == "__main__":
    if len(sys.argv) == 5 and sys.argv[1] == "ask":
        ask(*sys.argv[2:])
    elif len(sys.argv) == 6 and sys.argv[1] == "compare":
        sys.exit(not compare(*sys.argv[2:]))
    else:
        sys.exit(__doc__)
