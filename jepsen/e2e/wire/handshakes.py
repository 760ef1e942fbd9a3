"""Compares who gets through TLS: with any hello, and with any chain of certificates.

A client is in if its first request gets a response. How it is rejected is not compared.
"""

import socket
from dataclasses import dataclass, field

import chains
import http1
import http2
import tls
from OpenSSL import SSL
from sides import TIMEOUT_SECONDS, Comparison

HELLOS_PER_SEED = 2
CHAINS_PER_SEED = 3

SERVER_NAMES = [
    None,
    b"localhost",
    b"LocalHost",
    b"127.0.0.1",
    b"::1",
    b"[::1]",
    b"[::1]:2379",
    b"[fe80::1%eth0]",
    b"etcd:2379",
    b"a:2379,b:2379,c:2379",
    b"https://etcd/",
    b"etcd_0._tcp.local",
    b"-etcd-",
    b"etcd.1",
    b"a..b",
    b"*.etcd",
    b"a b",
    b"%2Frun%2Fetcd.sock",
    b"n" * 255,
    "zoë.test".encode(),
    b"\xff\x01",
]
ALPN_LISTS = [
    (),
    ("h2",),
    ("h2",),
    ("http/1.1",),
    ("h2", "http/1.1"),
    ("http/1.1", "h2"),
    ("grpc-exp", "h2"),
    ("http/1.0", "http/1.1"),
    ("x" * 255, "h3", "h2"),
    ("http/1.0",),
    ("grpc-exp",),
]
# Each has P-256, without which TLS 1.2 cannot use the server's certificate. Those that begin with
# X448 or ffdhe2048 cause a HelloRetryRequest on both sides.
GROUPS = [
    "X25519:P-256",
    "P-256",
    "P-384:P-256",
    "P-521:P-256",
    "X25519MLKEM768:X25519:P-256",
    "X448:X25519:P-256",
    "X448:P-256",
    "ffdhe2048:P-256",
]
SIGNATURE_SCHEMES = [
    None,
    None,
    "ECDSA+SHA256",
    "ed448:RSA+SHA1:rsa_pss_pss_sha256:ECDSA+SHA512:ECDSA+SHA256",
]
TLS12_SUITES = ["DEFAULT", "ALL", "ECDHE+AES128+AESGCM", "ECDHE+AES256+AESGCM", "ECDHE+CHACHA20"]
TLS13_SUITES = [
    None,
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_AES_128_CCM_SHA256:TLS_CHACHA20_POLY1305_SHA256",
]

# Hellos that leave a server little or no choice. Each has its own name, so that it can be listed.
NARROW_HELLOS = {
    "tls/version-1.1": tls.Hello(version_max="1.1"),
    "tls/only-x448": tls.Hello(groups="X448"),
    "tls/only-p521": tls.Hello(groups="P-521"),
    "tls/only-ml-kem": tls.Hello(groups="X25519MLKEM768"),
    "tls/only-cbc": tls.Hello(version_max="1.2", alpn=(), tls12_suites="ECDHE-ECDSA-AES128-SHA"),
    "tls/only-ccm": tls.Hello(tls13_suites="TLS_AES_128_CCM_SHA256"),
    "tls/only-rsa-signatures": tls.Hello(signature_schemes="rsa_pss_rsae_sha256:RSA+SHA256"),
    "tls/only-sha1": tls.Hello(version_max="1.2", signature_schemes="ECDSA+SHA1"),
    "tls/only-sha384": tls.Hello(version_max="1.2", signature_schemes="ECDSA+SHA384"),
    "tls/trailing-dot": tls.Hello(server_name=b"localhost."),
}
NARROW_CHAINS = {
    "tls/rsa-1024": chains.use_rsa_1024,
    "tls/p224": chains.use_p224,
    "tls/negative-serial": chains.use_negative_serial,
    "tls/critical-key-id": chains.use_critical_key_id,
}


@dataclass
class Case:
    name: str
    text: str
    hello: tls.Hello
    # A key and its chain in PEM format, or nothing.
    credentials: bytes
    resumes: bool = False


@dataclass
class Served:
    version: str
    alpn: bytes
    # An HTTP status, or a gRPC status if ALPN has chosen h2.
    status: str
    is_resumed: bool


def run(rng, pair):
    files = pair.ours.certificates
    cases = [hello_case(rng, files) for _ in range(HELLOS_PER_SEED)]
    cases += [chain_case(rng, files) for _ in range(CHAINS_PER_SEED)]
    cases.append(rng.choice([arrangement_case, narrow_case, intruder_case])(rng, files))
    member = rng.randrange(len(pair.ours.members))
    for case in cases:
        context = tls.context(case.hello, case.credentials)
        ours = observe(pair.ours.members[member], context, case)
        theirs = observe(pair.theirs.members[member], context, case)
        yield Comparison(case.name, case.text, ours.visits, theirs.visits)
        if ours.named_cas is not None and theirs.named_cas is not None:
            yield Comparison("tls/named-cas", case.text, ours.named_cas, theirs.named_cas)


def hello_case(rng, files):
    hello = tls.Hello(
        version_max=rng.choice(["1.2", "1.3", "1.3"]),
        server_name=rng.choice(SERVER_NAMES),
        alpn=rng.choice(ALPN_LISTS),
        groups=rng.choice(GROUPS),
        signature_schemes=rng.choice(SIGNATURE_SCHEMES),
        tls12_suites=rng.choice(TLS12_SUITES),
        tls13_suites=rng.choice(TLS13_SUITES),
        asks_for_ocsp=rng.random() < 0.2,
        record_bytes=rng.choice([16384, 16384, 512, rng.randint(1, 100)]),
        packet_bytes=rng.choice([65536, 65536, rng.randint(50, 500)]),
    )
    resumes = rng.random() < 0.4
    credentials = chains.plain(files, 0).credentials()
    return Case("tls/hello", f"{hello}, resumes={resumes}", hello, credentials, resumes)


def chain_case(rng, files):
    chain = chains.plain(files, rng.choice([0, 1, 1, 2]))
    kinds = rng.sample(sorted(chains.VARIATIONS), rng.choice([1, 1, 2]))
    for kind in kinds:
        chains.VARIATIONS[kind](rng, chain)
    return certificate_case(rng, "tls/certificates", chain, chain.credentials())


def arrangement_case(rng, files):
    chain = chains.plain(files, rng.choice([0, 1, 2, 3, 8]))
    credentials = chains.rearranged(rng, chain, files)
    return certificate_case(rng, "tls/chain", chain, credentials)


def narrow_case(rng, files):
    name = rng.choice([*NARROW_HELLOS, *NARROW_CHAINS])
    chain = chains.plain(files, 1)
    if name in NARROW_HELLOS:
        return Case(name, str(NARROW_HELLOS[name]), NARROW_HELLOS[name], chain.credentials())
    NARROW_CHAINS[name](chain)
    return certificate_case(rng, name, chain, chain.credentials())


def intruder_case(rng, files):
    chain = chains.plain(files, 0)
    if rng.random() < 0.3:
        return certificate_case(rng, "tls/no-certificate", chain, b"")
    chains.vary_policies(rng, chain)
    return certificate_case(rng, "tls/wrong-key", chain, chains.stolen(chain))


def certificate_case(rng, name, chain, credentials):
    # In TLS 1.2, OpenSSL only presents a key whose curve is among these.
    hello = tls.Hello(version_max=rng.choice(["1.2", "1.3"]), groups="X25519:P-256:P-384:P-521")
    text = f"TLS {hello.version_max}; {'; '.join(chain.notes)}"
    return Case(name, text, hello, credentials, resumes=rng.random() < 0.1)


@dataclass
class Observation:
    # `Served` or "rejected" for each connection.
    visits: list = field(default_factory=list)
    # The CAs by which a client chooses its certificate, if it got in.
    named_cas: list | None = None


def observe(member, context, case):
    observation = Observation()
    session = None
    for _ in range(2 if case.resumes else 1):
        with socket.create_connection(("127.0.0.1", member.tls_port), TIMEOUT_SECONDS) as tcp:
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client = tls.Socket(tcp, context, case.hello)
            try:
                observation.visits.append(visit(client, session))
            except SSL.Error, ConnectionError:
                observation.visits.append("rejected")
                break
            if session is None:
                names = client.tls.get_client_ca_list(as_cryptography=True)
                observation.named_cas = [name.rfc4514_string() for name in names]
            session = client.session()
    return observation


def visit(client, session):
    if session is not None:
        client.tls.set_session(session)
    client.handshake()
    alpn = client.tls.get_alpn_proto_negotiated()
    if alpn == b"h2":
        headers = http2.grpc_headers("etcdserverpb.Maintenance/Status", "https")
        stream = http2.Connection(client).request(headers, http2.grpc_message(b""))
        status = stream.header("grpc-status")
    else:
        connection = http1.Connection(client)
        connection.send(http1.request("/version", method="GET"))
        status = str(connection.read_response().status)
    return Served(client.tls.get_protocol_version_name(), alpn, status, client.is_resumed())
