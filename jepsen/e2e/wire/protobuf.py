"""Protobuf's wire format without a schema. The field numbers are in proto/etcd."""


def varint(number):
    """Encodes a negative number in two's complement, as int64 does."""
    number &= (1 << 64) - 1
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def encode(fields):
    """Encodes {field number: value}. A value is an int, a bool, a str, bytes, a dict for a nested
    message, a list for a repeated field, or None for an absent one."""
    return b"".join(_field(number, value) for number, value in fields.items())


def _field(number, value):
    if value is None:
        return b""
    if isinstance(value, list):
        return b"".join(_field(number, item) for item in value)
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    if isinstance(value, dict):
        value = encode(value)
    if isinstance(value, str):
        value = value.encode()
    return varint(number << 3 | 2) + varint(len(value)) + value


class Message:
    """A decoded message. `fields` maps each field number to the list of its values. An absent field
    reads as its default."""

    def __init__(self, data):
        self.fields = {}
        position = 0
        while position < len(data):
            tag, position = _read_varint(data, position)
            value, position = _read_varint(data, position)
            if tag & 7 == 2:
                end = position + value
                value = data[position:end]
                position = end
            elif tag & 7 != 0:
                raise ValueError(f"etcd's API has no field with the wire type {tag & 7}")
            self.fields.setdefault(tag >> 3, []).append(value)

    def integer(self, number):
        """Reads an int64, an enum or a bool."""
        value = self.fields.get(number, [0])[-1]
        return value - (1 << 64) if value >> 63 else value

    def bytes(self, number):
        return self.fields.get(number, [b""])[-1]

    def message(self, number):
        return Message(self.bytes(number))

    def messages(self, number):
        return [Message(value) for value in self.fields.get(number, [])]


def _read_varint(data, position):
    """Returns the number and the position after it."""
    number = 0
    shift = 0
    while data[position] > 127:
        number |= (data[position] & 127) << shift
        shift += 7
        position += 1
    return number | data[position] << shift, position + 1
