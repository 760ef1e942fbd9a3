"""Writes X.509 certificates, including those that a library would refuse to make."""

import datetime
import functools
import ipaddress
import ssl
from dataclasses import dataclass, field

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

# Tags
UTF8_STRING = 0x0C
PRINTABLE_STRING = 0x13
T61_STRING = 0x14
IA5_STRING = 0x16
BMP_STRING = 0x1E

NULL = b"\x05\x00"
TRUE = b"\x01\x01\xff"

HASHES = {
    "sha1": hashes.SHA1,
    "sha256": hashes.SHA256,
    "sha384": hashes.SHA384,
    "sha512": hashes.SHA512,
}
HASH_OIDS = {
    "sha256": "2.16.840.1.101.3.4.2.1",
    "sha384": "2.16.840.1.101.3.4.2.2",
    "sha512": "2.16.840.1.101.3.4.2.3",
}
ECDSA_OIDS = {
    "sha1": "1.2.840.10045.4.1",
    "sha256": "1.2.840.10045.4.3.2",
    "sha384": "1.2.840.10045.4.3.3",
    "sha512": "1.2.840.10045.4.3.4",
}
RSA_OIDS = {
    "sha1": "1.2.840.113549.1.1.5",
    "sha256": "1.2.840.113549.1.1.11",
    "sha384": "1.2.840.113549.1.1.12",
    "sha512": "1.2.840.113549.1.1.13",
}
CURVES = {
    "P-224": ec.SECP224R1,
    "P-256": ec.SECP256R1,
    "P-384": ec.SECP384R1,
    "P-521": ec.SECP521R1,
}


def element(tag, *parts):
    contents = b"".join(parts)
    if len(contents) < 128:
        return bytes([tag, len(contents)]) + contents
    length = len(contents).to_bytes(4, "big").lstrip(b"\0")
    return bytes([tag, 0x80 + len(length)]) + length + contents


def sequence(*parts):
    return element(0x30, *parts)


def integer(number, tag=0x02):
    return element(tag, number.to_bytes(number.bit_length() // 8 + 1, "big", signed=True))


def oid(dotted):
    first, second, *others = map(int, dotted.split("."))
    return element(0x06, *map(_base128, [40 * first + second, *others]))


def _base128(number):
    digits = [number & 0x7F]
    while number > 0x7F:
        number >>= 7
        digits.insert(0, 0x80 | number & 0x7F)
    return bytes(digits)


def attribute(kind, value, tag=UTF8_STRING):
    """Returns one part of a distinguished name."""
    return element(0x31, sequence(oid(kind), element(tag, value)))


def common_name(value, tag=UTF8_STRING):
    return attribute("2.5.4.3", value, tag)


def general_name(text):
    """Encodes a name like "dns:a.test", "ip:10.0.0.1", or "net:10.0.0.0/8" for a constraint."""
    kind, value = text.split(":", 1)
    match kind:
        case "email":
            return element(0x81, value.encode())
        case "dns":
            return element(0x82, value.encode())
        case "uri":
            return element(0x86, value.encode())
        case "ip":
            return element(0x87, ipaddress.ip_address(value).packed)
        case "net":
            network = ipaddress.ip_network(value)
            return element(0x87, network.network_address.packed, network.netmask.packed)
        case "directory":
            return element(0xA4, sequence(common_name(value.encode())))
        case "upn":
            principal = element(0xA0, element(UTF8_STRING, value.encode()))
            return element(0xA0, oid("1.3.6.1.4.1.311.20.2.3"), principal)
    raise ValueError(text)


@dataclass(frozen=True)
class Extension:
    oid: str
    value: bytes
    is_critical: bool = False

    def encode(self):
        return sequence(oid(self.oid), TRUE if self.is_critical else b"", element(0x04, self.value))


@functools.cache
def private_key(kind, holder):
    """`kind` is a curve, "Ed25519", or like "RSA-2048". Each `holder` has one key of a kind."""
    if kind == "Ed25519":
        return ed25519.Ed25519PrivateKey.generate()
    if kind in CURVES:
        return ec.generate_private_key(CURVES[kind]())
    return rsa.generate_private_key(65537, int(kind.removeprefix("RSA-")))


@dataclass
class Certificate:
    subject: bytes
    key: object
    version: int = 3
    serial: int = 1000
    # In days from now.
    not_before: int = -2
    not_after: int = 2
    extensions: list = field(default_factory=list)
    # How the issuer signs this certificate. Only an RSA key can use PSS.
    hash: str = "sha256"
    uses_pss: bool = False
    is_forged: bool = False

    def set(self, extension):
        others = [it for it in self.extensions if it.oid != extension.oid]
        self.extensions = [*others, extension]

    def key_pem(self):
        form = serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(
            serialization.Encoding.PEM, form, serialization.NoEncryption()
        )

    def pem(self, issuer):
        algorithm = self._algorithm(issuer.key)
        key_form = serialization.PublicFormat.SubjectPublicKeyInfo
        fields = [
            element(0xA0, integer(self.version - 1)) if self.version > 1 else b"",
            integer(self.serial),
            algorithm,
            issuer.subject,
            sequence(_time(self.not_before), _time(self.not_after)),
            self.subject,
            self.key.public_key().public_bytes(serialization.Encoding.DER, key_form),
        ]
        if self.version == 3 and self.extensions:
            fields.append(element(0xA3, sequence(*(it.encode() for it in self.extensions))))
        body = sequence(*fields)
        signature = self._sign(issuer.key, b"something else" if self.is_forged else body)
        signed = sequence(body, algorithm, element(0x03, b"\0", signature))
        return ssl.DER_cert_to_PEM_cert(signed).encode()

    def _algorithm(self, key):
        if isinstance(key, ed25519.Ed25519PrivateKey):
            return sequence(oid("1.3.101.112"))
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return sequence(oid(ECDSA_OIDS[self.hash]))
        if not self.uses_pss:
            return sequence(oid(RSA_OIDS[self.hash]), NULL)
        digest = sequence(oid(HASH_OIDS[self.hash]), NULL)
        mask = sequence(oid("1.2.840.113549.1.1.8"), digest)
        salt_bytes = integer(HASHES[self.hash].digest_size)
        parameters = sequence(element(0xA0, digest), element(0xA1, mask), element(0xA2, salt_bytes))
        return sequence(oid("1.2.840.113549.1.1.10"), parameters)

    def _sign(self, key, message):
        digest = HASHES[self.hash]()
        if isinstance(key, ed25519.Ed25519PrivateKey):
            return key.sign(message)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key.sign(message, ec.ECDSA(digest))
        if self.uses_pss:
            return key.sign(message, padding.PSS(padding.MGF1(digest), digest.digest_size), digest)
        return key.sign(message, padding.PKCS1v15(), digest)


def _time(days):
    time = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days)
    if 1950 <= time.year < 2050:
        return element(0x17, time.strftime("%y%m%d%H%M%SZ").encode())
    return element(0x18, time.strftime("%Y%m%d%H%M%SZ").encode())
