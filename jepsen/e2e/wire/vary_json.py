"""Variations of the body of a request to the JSON gateway."""

import json

from valid_calls import Base64, Enum
from variations import Group, json_text

BODY = Group()


class Literal(str):
    """JSON text that is written as it is."""


def write(value, spell_name=json.dumps):
    if isinstance(value, Literal):
        return value
    if isinstance(value, list):
        return "[" + ",".join(write(item, spell_name) for item in value) + "]"
    if isinstance(value, dict):
        fields = [f"{spell_name(name)}:{write(item, spell_name)}" for name, item in value.items()]
        return "{" + ",".join(fields) + "}"
    return json_text(value).decode()


def respell(value, kind, spell):
    """Replaces each value of the type `kind` by the JSON text that `spell` returns for it."""
    if isinstance(value, list):
        return [respell(item, kind, spell) for item in value]
    if isinstance(value, dict):
        return {name: respell(item, kind, spell) for name, item in value.items()}
    return Literal(spell(value)) if type(value) is kind else value


def is_unary(request):
    """etcd never responds if the first message of a stream is invalid."""
    return not request.call.is_stream


def add_spellings(name, kind, spellings, only=is_unary):
    """Adds a variation that writes all values of the type `kind` with one of `spellings`."""

    def is_applicable(request):
        without_values = respell(request.call.json, kind, lambda _: "")
        return only(request) and write(without_values) != write(request.call.json)

    @BODY.add(name, is_applicable)
    def apply(request, rng):
        spelled = respell(request.call.json, kind, rng.choice(spellings))
        request.body = write(spelled).encode()


def templates(*patterns):
    return [pattern.format for pattern in patterns]


def scientific(number):
    digits = str(number)
    return f"{digits[0]}.{digits[1:].rstrip('0') or 0}E+{len(digits) - 1}"


def escaped(text):
    return '"' + "".join(f"\\u{ord(letter):04x}" for letter in text) + '"'


def camel_case(name):
    first, *others = name.split("_")
    return json.dumps(first + "".join(word.title() for word in others))


add_spellings(
    "json/number",
    int,
    [scientific, *templates("{}.000", "{}0e-1", '"{}"', '"{}.0"', '"{}e0"')],
    only=lambda request: True,
)
add_spellings("json/number-invalid", int, templates("{}.5", '"+{}"', '" {}"', "0{}", '""', "1e30"))
add_spellings("json/number-followed-by-text", int, templates('"{},000"', '"{} s"'))
add_spellings("json/bool", bool, templates('"true"', "1", "True", "null"))
add_spellings(
    "json/enum",
    Enum,
    templates("{0.number}", "{0.number}.0", '"{0.number}"', '"OTHER"', "null", "true"),
)
add_spellings(
    "json/base64",
    Base64,
    [
        lambda text: json.dumps(text.rstrip("=")),
        lambda text: json.dumps(text.replace("+", "-").replace("/", "_")),
        lambda text: json.dumps(text.replace("+", "-").replace("/", "_").rstrip("=")),
        lambda text: json.dumps(text).replace("/", "\\/"),
        lambda text: json.dumps(text + "\n"),
        lambda text: json.dumps(text[:4] + "\r\n" + text[4:] + "\r\n"),
        lambda text: json.dumps(text + "="),
        lambda text: json.dumps(text + " "),
        escaped,
    ],
)


@BODY.add("json/field-name")
def spell_names(request, rng):
    spelling = rng.choice([camel_case, camel_case, escaped])
    request.body = write(request.call.json, spelling).encode()


def prepend_field(request, field):
    request.body = b"{" + field + b"," + request.body[1:]


@BODY.add("json/unknown-field")
def unknown_field(request, rng):
    name = rng.choice([b'"x"', b'""', b'"KEY"', b'"id"', b'"@type"', b'"[a.b]"', b'"\xc3\xa9"'])
    values = [b"null", b"1e999", b'"}\\"{"', b'{"a":[{},[]],"a":1}', b'"\\ud83d\\ude00\\u0000"']
    prepend_field(request, name + b":" + rng.choice([*values, b"[" * 500 + b"]" * 500]))


@BODY.add("json/null")
def null_field(request, rng):
    name = rng.choice([b"revision", b"failure", b"keys", b"cancel_request"])
    prepend_field(request, b'"%b":null' % name)


@BODY.add("json/field-repeated", is_unary)
def repeat_fields(request, rng):
    prepend_field(request, request.body[1:-1])


@BODY.add("json/syntax-invalid", is_unary)
def invalid_syntax(request, rng):
    prepend_field(request, rng.choice([b"", b"x:1", b'"x":NaN', b'"x":"\xff"', b'"x":"\\ud800"']))


@BODY.add("json/white-space")
def white_space(request, rng):
    space = "".join(rng.choices(" \t\r\n", k=rng.randint(1, 9)))
    text = json_text(request.call.json, separators=(f"{space},{space}", f"{space}:{space}"))
    request.body = space.encode() + text + space.encode()


@BODY.add("json/trailing-bytes")
def trailing_bytes(request, rng):
    request.body += rng.choice([b"\0", b"}", b",", b"\r\n;", b"{", b"null", b"\xff"])


@BODY.add("json/no-object", is_unary)
def no_object(request, rng):
    request.body = rng.choice([b"", b" \n", b"{}", b"null", b"[]", b"\xef\xbb\xbf{}"])


# On HTTP/1, etcd stops reading the body when it sends the first response.
@BODY.add("json/several-messages", lambda it: it.route.is_http2 or not it.call.is_stream)
def several_messages(request, rng):
    count = rng.randint(2, 4)
    request.body = rng.choice([b"", b" ", b"\n"]).join([request.body] * count)
    if request.call.is_stream:
        request.responses = count
