"""A TLS client that lets a test choose what its hello says, and how that is cut."""

import io
import tempfile
from dataclasses import dataclass

from OpenSSL import SSL

# pyOpenSSL has no methods for the lists of groups and signature schemes, or for resumption.
from OpenSSL._util import lib

HANDSHAKE_RECORD = 22
CLIENT_HELLO = 1
VERSIONS = {"1.1": SSL.TLS1_1_VERSION, "1.2": SSL.TLS1_2_VERSION, "1.3": SSL.TLS1_3_VERSION}


@dataclass
class Hello:
    """The lists in strings have OpenSSL's syntax. None stands for OpenSSL's default."""

    version_max: str = "1.3"
    server_name: bytes | None = b"localhost"
    alpn: tuple = ("h2",)
    # Only the first group gets a key share, so a server that lacks it asks for a second hello.
    groups: str = "X25519:P-256"
    signature_schemes: str | None = None
    tls12_suites: str = "DEFAULT"
    tls13_suites: str | None = None
    asks_for_ocsp: bool = False
    record_bytes: int = 16384
    packet_bytes: int = 65536


def context(hello, credentials):
    """`credentials` is PEM: a key and its chain, or nothing. The server is not verified."""
    result = SSL.Context(SSL.TLS_CLIENT_METHOD)
    result.set_min_proto_version(VERSIONS["1.1" if hello.version_max == "1.1" else "1.2"])
    result.set_max_proto_version(VERSIONS[hello.version_max])
    # Level 0 lets OpenSSL present weak certificates, so that the server is the one to reject them.
    result.set_cipher_list(f"{hello.tls12_suites}:@SECLEVEL=0".encode())
    if hello.tls13_suites:
        result.set_tls13_ciphersuites(hello.tls13_suites.encode())
    if hello.alpn:
        result.set_alpn_protos([protocol.encode() for protocol in hello.alpn])
    _set_list(lib.SSL_CTX_set1_curves_list, result, hello.groups)
    if hello.signature_schemes:
        _set_list(lib.SSL_CTX_set1_sigalgs_list, result, hello.signature_schemes)
    if credentials:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(credentials)
            result.use_certificate_chain_file(file.name)
            result.use_privatekey_file(file.name)
    return result


def _set_list(setter, target, names):
    accepted = setter(target._context, names.encode())
    if not accepted:
        raise ValueError(f"OpenSSL does not know {names}")


class Socket(io.RawIOBase):
    """Has the methods of a socket that the HTTP clients use. A rejection raises SSL.Error or
    ConnectionError: in `handshake`, or with TLS 1.3 in the first read."""

    def __init__(self, tcp, context, hello):
        self._tcp = tcp
        self._hello = hello
        self.tls = SSL.Connection(context)
        self.tls.set_connect_state()
        if hello.server_name:
            self.tls.set_tlsext_host_name(hello.server_name)
        if hello.asks_for_ocsp:
            self.tls.request_ocsp()

    def handshake(self):
        self._drive(self.tls.do_handshake)

    def is_resumed(self):
        return bool(lib.SSL_session_reused(self.tls._ssl))

    def session(self):
        # OpenSSL does not resume the session of a connection that was dropped without this.
        self.tls.set_shutdown(SSL.SENT_SHUTDOWN | SSL.RECEIVED_SHUTDOWN)
        return self.tls.get_session()

    def sendall(self, data):
        self.tls.sendall(data)
        self._flush()

    def makefile(self, _mode):
        return io.BufferedReader(self)

    def readable(self):
        return True

    def readinto(self, buffer):
        return self._drive(lambda: self.tls.recv_into(buffer))

    def _drive(self, operation):
        while True:
            try:
                return operation()
            except SSL.WantReadError:
                self._flush()
            received = self._tcp.recv(65536)
            if not received:
                raise ConnectionError("the server closed the connection")
            self.tls.bio_write(received)

    def _flush(self):
        try:
            unsent = self.tls.bio_read(1 << 20)
        except SSL.WantReadError:
            return
        packets = [b""]
        while unsent:
            end = 5 + int.from_bytes(unsent[3:5], "big")
            record = unsent[:end]
            unsent = unsent[end:]
            if _is_hello(record):
                packets += _pieces(self._cut(record), self._hello.packet_bytes)
            else:
                packets[-1] += record
        for packet in packets:
            self._tcp.sendall(packet)

    def _cut(self, record):
        fragments = _pieces(record[5:], self._hello.record_bytes)
        return b"".join(record[:3] + len(it).to_bytes(2, "big") + it for it in fragments)


def _is_hello(record):
    """Also compares the length, because an encrypted message may begin with any byte."""
    header = bytes([CLIENT_HELLO]) + max(len(record) - 9, 0).to_bytes(3, "big")
    return record[0] == HANDSHAKE_RECORD and record[5:9] == header


def _pieces(data, size):
    return [data[start : start + size] for start in range(0, len(data), size)]
