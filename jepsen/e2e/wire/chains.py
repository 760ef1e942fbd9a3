"""Generates chains of client certificates, valid and invalid ones. etcd decides which is which."""

import base64
import functools
from dataclasses import dataclass
from pathlib import Path

import der
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from der import Certificate, Extension, element, general_name, integer, oid, sequence

BASIC_CONSTRAINTS = "2.5.29.19"
KEY_USAGE = "2.5.29.15"
EXTENDED_KEY_USAGE = "2.5.29.37"
ALTERNATIVE_NAMES = "2.5.29.17"
NAME_CONSTRAINTS = "2.5.29.30"
POLICIES = "2.5.29.32"
POLICY_MAPPINGS = "2.5.29.33"
POLICY_CONSTRAINTS = "2.5.29.36"
INHIBIT_ANY_POLICY = "2.5.29.54"

SERVER_AUTH = oid("1.3.6.1.5.5.7.3.1")
CLIENT_AUTH = oid("1.3.6.1.5.5.7.3.2")
POLICY_OIDS = {"a": oid("1.2.3.1"), "b": oid("1.2.3.2"), "any": oid("2.5.29.32.0")}
URL = general_name("uri:http://ca.test/file")

# Each may be critical or not, in a leaf or in a CA.
EXTENSIONS = {
    "a CA": Extension(BASIC_CONSTRAINTS, sequence(der.TRUE)),
    "a CA for leaves only": Extension(BASIC_CONSTRAINTS, sequence(der.TRUE, integer(0))),
    "no CA": Extension(BASIC_CONSTRAINTS, sequence()),
    "for signatures": Extension(KEY_USAGE, element(0x03, b"\x07\x80")),
    "for encipherment": Extension(KEY_USAGE, element(0x03, b"\x05\x20")),
    "for certificates": Extension(KEY_USAGE, element(0x03, b"\x02\x04")),
    "for clients": Extension(EXTENDED_KEY_USAGE, sequence(CLIENT_AUTH)),
    "for servers": Extension(EXTENDED_KEY_USAGE, sequence(SERVER_AUTH)),
    "for both": Extension(EXTENDED_KEY_USAGE, sequence(SERVER_AUTH, CLIENT_AUTH)),
    "for any use": Extension(EXTENDED_KEY_USAGE, sequence(oid("2.5.29.37.0"))),
    "for an unknown use": Extension(EXTENDED_KEY_USAGE, sequence(oid("1.2.3.4"))),
    "a policy": Extension(POLICIES, sequence(sequence(POLICY_OIDS["a"]))),
    "a policy with a UUID": Extension(POLICIES, sequence(sequence(oid(f"2.25.{1 << 127}")))),
    "a CRL": Extension("2.5.29.31", sequence(sequence(element(0xA0, element(0xA0, URL))))),
    "OCSP": Extension("1.3.6.1.5.5.7.1.1", sequence(sequence(oid("1.3.6.1.5.5.7.48.1"), URL))),
    "an issuer's name": Extension("2.5.29.18", sequence(URL)),
    "must staple": Extension("1.3.6.1.5.5.7.1.24", sequence(integer(5))),
    "a Netscape type": Extension("2.16.840.1.113730.1.1", element(0x03, b"\x07\x80")),
    "an unknown extension": Extension("1.2.3.4.5", b"no DER"),
    "an unknown standard extension": Extension("2.5.29.99", der.NULL),
    "a large extension": Extension("1.2.3.4.6", bytes(20_000)),
}

SUBJECTS = {
    "empty": sequence(),
    "no common name": sequence(der.attribute("2.5.4.10", b"ops")),
    "two common names": sequence(der.common_name(b"a"), der.common_name(b"b")),
    "long": sequence(der.common_name(b"n" * 300)),
    "UTF-8": sequence(der.common_name("zoë".encode())),
    "printable": sequence(der.common_name(b"*.a & b", der.PRINTABLE_STRING)),
    "T61": sequence(der.common_name("zoë".encode("latin-1"), der.T61_STRING)),
    "BMP": sequence(der.common_name("zoë".encode("utf-16-be"), der.BMP_STRING)),
    "mailbox": sequence(der.attribute("1.2.840.113549.1.9.1", b"me@a.test", der.IA5_STRING)),
}

NAMES = """
    dns:a.test dns:x.a.test dns:X.Y.A.TEST dns:xa.test dns:b.test dns:*.a.test dns:*.test
    dns:x_y.a.test dns:-x.a.test dns:a.test. dns:x..a.test dns:10.0.0.1 dns:a.test:2379
    ip:10.0.0.1 ip:10.200.0.1 ip:127.0.0.1 ip:fd00::1 ip:::1
    email:me@a.test email:you@x.a.test email:me@b.test email:nobody
    uri:spiffe://a.test/x uri:spiffe://x.a.test:1/x uri:https://a.test@b.test/ uri:urn:a.test
    uri:https://10.0.0.1/ upn:me@a.test directory:client
""".split()
CONSTRAINTS = """
    dns:a.test dns:.a.test dns:x.a.test dns:TEST dns: net:10.0.0.0/9 net:0.0.0.0/0 net:fd00::/8
    email:a.test email:.a.test email:me@a.test uri:a.test uri:.a.test directory:client upn:a.test
""".split()

KEYS = ["P-256", "P-384", "P-521", "Ed25519", "RSA-2048"]


@dataclass
class Chain:
    # The leaf comes first. The trusted root is not among them.
    certificates: list
    root: Certificate
    # What is special about it.
    notes: list

    @property
    def leaf(self):
        return self.certificates[0]

    @property
    def intermediates(self):
        return self.certificates[1:]

    def note(self, certificate, text):
        self.notes.append(f"{self.certificates.index(certificate)}: {text}")

    def pems(self):
        issuers = [*self.intermediates, self.root]
        return [it.pem(issuer) for it, issuer in zip(self.certificates, issuers)]

    def credentials(self):
        return b"".join([self.leaf.key_pem(), *self.pems()])


@functools.cache
def trusted_root(files):
    certificate = x509.load_pem_x509_certificate(Path(files.ca).read_bytes())
    key = serialization.load_pem_private_key(Path(files.ca_key).read_bytes(), None)
    return Certificate(certificate.subject.public_bytes(), key)


def plain(files, intermediates):
    """Returns a valid chain."""
    certificates = [Certificate(sequence(der.common_name(b"client")), der.private_key("P-256", 0))]
    for number in range(1, intermediates + 1):
        subject = sequence(der.common_name(b"CA %d" % number))
        key = der.private_key("P-256", number)
        certificates.append(Certificate(subject, key, extensions=[EXTENSIONS["a CA"]]))
    return Chain(certificates, trusted_root(files), [f"{intermediates} intermediates"])


def vary_extensions(rng, chain):
    for name in rng.sample(sorted(EXTENSIONS), rng.randint(1, 3)):
        certificate = rng.choice(chain.certificates)
        _add(rng, chain, certificate, name, EXTENSIONS[name].oid, EXTENSIONS[name].value)


def vary_fields(rng, chain):
    certificate = rng.choice(chain.certificates)
    subject = rng.choice(sorted(SUBJECTS))
    certificate.subject = SUBJECTS[subject]
    certificate.serial = rng.choice([0, 1, 128, 1 << 159, 1 << 300])
    certificate.version = rng.choice([1, 2, 3, 3, 3, 3])
    # The extremes are before 1970 and after 9000.
    certificate.not_before = rng.choice([-2, -2, -2, -2, -30_000, 1])
    certificate.not_after = rng.choice([2, 2, 2, 20_000, 2_600_000, -1])
    chain.note(certificate, f"subject {subject}, serial {certificate.serial:#x}")
    chain.note(certificate, f"version {certificate.version}")
    chain.note(certificate, f"days {certificate.not_before} to {certificate.not_after}")


def vary_signatures(rng, chain):
    for number, certificate in enumerate(chain.certificates):
        kind = rng.choice(KEYS)
        certificate.key = der.private_key(kind, number)
        certificate.hash = rng.choice(["sha256", "sha384", "sha512"] * 4 + ["sha1"])
        certificate.uses_pss = certificate.hash != "sha1" and rng.random() < 0.5
        certificate.is_forged = rng.random() < 0.1
        chain.note(certificate, f"key {kind}, {certificate.hash}, PSS {certificate.uses_pss}")
        if certificate.is_forged:
            chain.note(certificate, "forged")


def vary_names(rng, chain):
    for certificate in chain.certificates:
        if certificate is chain.leaf or rng.random() < 0.2:
            names = rng.sample(NAMES, rng.randint(1, 2))
            value = sequence(*map(general_name, names))
            _add(rng, chain, certificate, f"names {names}", ALTERNATIVE_NAMES, value)
    for certificate in chain.intermediates:
        permitted = rng.sample(CONSTRAINTS, rng.randint(0, 3))
        excluded = rng.sample(CONSTRAINTS, rng.randint(0, 1))
        if permitted or excluded:
            value = sequence(_subtrees(0xA0, permitted), _subtrees(0xA1, excluded))
            text = f"permits {permitted}, excludes {excluded}"
            _add(rng, chain, certificate, text, NAME_CONSTRAINTS, value)


def _subtrees(tag, names):
    if not names:
        return b""
    return element(tag, *(sequence(general_name(name)) for name in names))


def vary_policies(rng, chain):
    for certificate in chain.certificates:
        add = functools.partial(_add, rng, chain, certificate)
        if rng.random() < 0.85:
            names = rng.sample(sorted(POLICY_OIDS), rng.randint(1, 2))
            value = sequence(*(sequence(POLICY_OIDS[name]) for name in names))
            add(f"policies {names}", POLICIES, value)
        if rng.random() < 0.5:
            explicit = rng.choice([0, 0, 1, 2, 3])
            mapping = rng.choice([0, 1, 5])
            value = sequence(integer(explicit, 0x80), integer(mapping, 0x81))
            add(f"explicit after {explicit}, no mapping after {mapping}", POLICY_CONSTRAINTS, value)
        if rng.random() < 0.3:
            names = rng.sample(["a", "b"], 2)
            value = sequence(sequence(*(POLICY_OIDS[name] for name in names)))
            add(f"maps {names}", POLICY_MAPPINGS, value)
        if rng.random() < 0.3:
            skipped = rng.randint(0, 1)
            add(f"no anyPolicy after {skipped}", INHIBIT_ANY_POLICY, integer(skipped))


def _add(rng, chain, certificate, text, kind, value):
    is_critical = rng.random() < 0.4
    certificate.set(Extension(kind, value, is_critical))
    chain.note(certificate, f"{text} (critical)" if is_critical else text)


def use_rsa_1024(chain):
    chain.leaf.key = der.private_key("RSA-1024", 0)


def use_p224(chain):
    chain.intermediates[0].key = der.private_key("P-224", 1)


def use_negative_serial(chain):
    chain.leaf.serial = -1


def use_critical_key_id(chain):
    chain.leaf.set(Extension("2.5.29.14", element(0x04, b"key"), is_critical=True))


def stolen(chain):
    """Returns credentials with the wrong key. It contains the leaf's public key, because OpenSSL
    compares that before it uses a key."""
    thief = der.private_key("P-256", "thief")
    form = serialization.PrivateFormat.PKCS8
    key = thief.private_bytes(serialization.Encoding.DER, form, serialization.NoEncryption())
    key = key.replace(_public_point(thief), _public_point(chain.leaf.key))
    pem = b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n" % base64.encodebytes(key)
    return b"".join([pem, *chain.pems()])


def _public_point(key):
    form = serialization.PublicFormat.UncompressedPoint
    return key.public_key().public_bytes(serialization.Encoding.X962, form)


def rearranged(rng, chain, files):
    """Returns credentials in which certificates are missing, superfluous or out of order."""
    leaf, *others = chain.pems()
    stranger = Certificate(chain.root.subject, der.private_key("P-256", "stranger"))
    stranger.set(EXTENSIONS["a CA"])
    if others and rng.random() < 0.2:
        others[-1] = chain.intermediates[-1].pem(stranger)
        chain.notes.append("signed by a stranger with the root's name")
    if others and rng.random() < 0.2:
        others.pop(rng.randrange(len(others)))
        chain.notes.append("one is missing")
    extras = {
        "the root": Path(files.ca).read_bytes(),
        "the stranger": stranger.pem(stranger),
        "the leaf again": leaf,
        "another leaf": Path(files.server).read_bytes(),
    }
    added = rng.sample(sorted(extras), rng.randint(0, 3))
    others += [extras[name] for name in added]
    rng.shuffle(others)
    chain.notes.append(f"shuffled with {added}")
    return b"".join([chain.leaf.key_pem(), leaf, *others])


VARIATIONS = {
    "extensions": vary_extensions,
    "fields": vary_fields,
    "signatures": vary_signatures,
    "names": vary_names,
    "policies": vary_policies,
}
