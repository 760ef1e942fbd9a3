"""etcd's messages as dicts with the field names of proto/etcd, in protobuf and in JSON.

In both encodings, integers and enums are ints, and bytes are bytes.
"""

import base64
import json
import re
from dataclasses import dataclass
from pathlib import Path

import protobuf

PROTO = Path(__file__).resolve().parents[3] / "proto/etcd"
FILES = "auth cluster header kv lease maintenance mvccpb v3electionpb watch".split()
SOURCE = re.sub("//.*", "", "".join((PROTO / f"{name}.proto").read_text() for name in FILES))


@dataclass
class Field:
    name: str
    number: int
    type: str
    is_repeated: bool


def parse_fields(body):
    found = re.findall(r"(repeated )?(?:\w+\.)?(\w+) (\w+) = (\d+)", body)
    return {
        name: Field(name, int(number), type, bool(repeated))
        for repeated, type, name, number in found
    }


MESSAGES = {
    name: parse_fields(body)
    for name, body in re.findall(r"^message (\w+) \{(\}|.*?^\})", SOURCE, re.MULTILINE | re.DOTALL)
}
ENUMS = {
    name: {label: int(number) for label, number in re.findall(r"(\w+) = (\d+)", body)}
    for name, body in re.findall(r"enum (\w+) \{([^}]*)", SOURCE)
}


def to_protobuf(type, message):
    return protobuf.encode(_numbered(type, message))


def _numbered(type, value):
    if isinstance(value, list):
        return [_numbered(type, item) for item in value]
    if type not in MESSAGES:
        return value
    fields = MESSAGES[type]
    return {fields[name].number: _numbered(fields[name].type, it) for name, it in value.items()}


def from_protobuf(type, data):
    present = protobuf.Message(data).fields
    message = {}
    for field in MESSAGES[type].values():
        if field.number in present:
            values = [_protobuf_value(field.type, it) for it in present[field.number]]
            message[field.name] = values if field.is_repeated else values[-1]
    return message


def _protobuf_value(type, value):
    if type in MESSAGES:
        return from_protobuf(type, value)
    if type == "string":
        return value.decode()
    if type == "int64" and value >> 63:
        return value - (1 << 64)
    return value


def to_json(message):
    return json.dumps(message, default=lambda data: base64.b64encode(data).decode()).encode()


def from_json(type, value):
    """`value` is the result of `json.loads`."""
    if isinstance(value, list):
        return [from_json(type, item) for item in value]
    if type in MESSAGES:
        return {name: from_json(MESSAGES[type][name].type, it) for name, it in value.items()}
    if type in ENUMS:
        return ENUMS[type][value]
    if type == "bytes":
        return base64.b64decode(value)
    return value if type == "string" else int(value)
