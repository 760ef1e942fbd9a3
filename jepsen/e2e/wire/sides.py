"""The two clusters that are compared, and the result of comparing them."""

import functools
import json
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import harness
import http1

# The limit for anything that must happen eventually.
TIMEOUT_SECONDS = 30

FLAGS = [
    "--unsafe-no-fsync",
    # A lease lasts at least 1.5 election timeouts, rounded up to seconds.
    "--heartbeat-interval=100",
    "--election-timeout=600",
    # etcd accepts no shorter interval.
    "--watch-progress-notify-interval=100ms",
    "--client-cert-auth",
    # It is etcd's default. regressions/web_pages.py tests ours.
    "--cors=*",
]


@dataclass
class Comparison:
    # A stable name, such as "http2/authority", under which a difference can be listed.
    name: str
    # What was sent.
    case: str
    ours: object
    theirs: object


@dataclass(frozen=True)
class Certificates:
    """Paths of PEM files. The server's certificate is valid for localhost and 127.0.0.1."""

    ca: str
    ca_key: str
    server: str
    server_key: str
    client: str
    client_key: str


def make_certificates():
    harness.certs()
    return Certificates(
        ca=f"{harness.dir}/ca.crt",
        ca_key=f"{harness.dir}/ca.key",
        server=f"{harness.dir}/server.crt",
        server_key=f"{harness.dir}/server.key",
        client=f"{harness.dir}/client.crt",
        client_key=f"{harness.dir}/client.key",
    )


@functools.cache
def client_context(certificates, alpn):
    context = ssl.create_default_context(cafile=certificates.ca)
    context.load_cert_chain(certificates.client, certificates.client_key)
    context.set_alpn_protocols([alpn])
    return context


@dataclass(frozen=True)
class Member:
    """Listens on 127.0.0.1. The TLS port requires a client certificate."""

    name: str
    plain_port: int
    tls_port: int
    peer_url: str
    certificates: Certificates

    @property
    def log(self):
        return f"{harness.dir}/{self.plain_port}.log"

    def connect(self, alpn=None):
        """Returns a socket: to the plain port, or with `alpn` ("h2" or "http/1.1") to the TLS port,
        after a handshake with the valid client certificate."""
        port = self.tls_port if alpn else self.plain_port
        connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not alpn:
            return connection
        context = client_context(self.certificates, alpn)
        return context.wrap_socket(connection, server_hostname="localhost")

    def post(self, path, body):
        """Calls the JSON gateway, with a path such as "kv/put". Raises OSError if that fails."""
        with http1.Connection(self.connect()) as connection:
            response = connection.post(f"/v3/{path}", json.dumps(body).encode())
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {response.body}")
        return json.loads(response.body)

    def revision(self):
        """Returns the cluster's revision, which this member has then applied."""
        return int(self.post("kv/range", {"key": harness.b64("-")})["header"]["revision"])


class Side:
    """A cluster of three members of `program`."""

    def __init__(self, name, program, certificates):
        self.name = name
        self.certificates = certificates
        self.members = [
            Member(
                name=member_name,
                plain_port=harness.free_port(),
                tls_port=harness.free_port(),
                peer_url=f"http://127.0.0.1:{harness.free_port()}",
                certificates=certificates,
            )
            for member_name in "abc"
        ]
        for member in self.members:
            with open(member.log, "w") as log:
                command = [program, *self._flags(member)]
                harness.spawn(command, stdout=subprocess.DEVNULL, stderr=log)

    def _flags(self, member):
        urls = f"http://127.0.0.1:{member.plain_port},https://127.0.0.1:{member.tls_port}"
        cluster = ",".join(f"{it.name}={it.peer_url}" for it in self.members)
        return [
            f"--name={member.name}",
            f"--data-dir={harness.dir}/{member.plain_port}.etcd",
            f"--listen-client-urls={urls}",
            f"--advertise-client-urls={urls}",
            f"--listen-peer-urls={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            f"--initial-cluster={cluster}",
            f"--cert-file={self.certificates.server}",
            f"--key-file={self.certificates.server_key}",
            f"--trusted-ca-file={self.certificates.ca}",
            *FLAGS,
        ]

    def wait_until_ready(self):
        for member in self.members:
            if not harness.until(member.revision):
                with open(member.log) as log:
                    sys.exit(f"{log.read()}\nmember {member.name} of {self.name} does not serve")

    def leader_first(self):
        """Returns the members: the leader, and then the followers."""

        def is_follower(member):
            status = member.post("maintenance/status", {})
            return status.get("leader") != status["header"]["member_id"]

        return sorted(self.members, key=is_follower)

    def term(self):
        return int(self.members[0].post("maintenance/status", {})["raftTerm"])

    def compact(self):
        """Drops all history, so that a long run stays within the quota."""
        member = self.members[0]
        written = member.post("kv/put", {"key": harness.b64("compacted")})
        member.post("kv/compaction", {"revision": written["header"]["revision"]})


@dataclass
class Pair:
    """Mainstay and etcd. Only one part of one seed uses a pair at a time."""

    ours: Side
    theirs: Side

    def __iter__(self):
        return iter([self.ours, self.theirs])

    def both(self, observe):
        """Calls `observe(side)` for both sides concurrently. Returns our result, and etcd's."""
        with ThreadPoolExecutor() as threads:
            return list(threads.map(observe, self))
