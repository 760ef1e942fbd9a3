"""Variations of the target and the headers, for every version of HTTP."""

import string

from variations import Group

TARGET = Group()
HEADERS = Group()

# What clients send when they take the authority from a list of addresses or from a socket's path.
AUTHORITIES = [
    "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379",
    "127.0.0.1:2379%2C127.0.0.1:22379",
    "[::1]:2379,[::1]:22379",
    "#initially=[127.0.0.1:2379;127.0.0.1:22379]",
    "%2Frun%2Fetcd.sock",
    "/run/etcd.sock",
    "unix:///run/etcd.sock",
    "http://localhost:2379",
    "::1",
    "[fe80::1%25eth0]:2379",
    "etcd_0.example.:",
    "localhost:port",
    "root@localhost",
    "b\xc3\xbccher.example",
]
TOKEN_CHARACTERS = string.ascii_lowercase + string.digits + "!#$%&'*+-.^_`|~"
VISIBLE = string.ascii_letters + string.digits + string.punctuation


def is_http2(request):
    return request.route.is_http2


def is_http1(request):
    return not request.route.is_http2


def is_grpc(request):
    return request.route.is_grpc


def is_json(request):
    return not request.route.is_grpc and request.call.json is not None


def word(rng, characters, length_max=30):
    return "".join(rng.choices(characters, k=rng.randint(1, length_max)))


def authority(request, rng):
    listed = rng.choice(AUTHORITIES)
    request.set(":authority", rng.choice([listed, listed, word(rng, VISIBLE)]))


TARGET.add("http2/authority", is_http2, may_be_tolerated=True)(authority)
TARGET.add("http1/host", is_http1, may_be_tolerated=True)(authority)
TARGET.add_header("http/authority-empty", ":authority", [""], may_be_tolerated=True)
TARGET.add_header("http/authority-absent", ":authority", [None], may_be_tolerated=True)
TARGET.add_header(
    "http2/scheme",
    ":scheme",
    ["http", "https", "HTTP", "unix", "", "a b", None],
    only=is_http2,
    may_be_tolerated=True,
)


@TARGET.add("http2/host", is_http2, may_be_tolerated=True)
def host_header(request, rng):
    request.set("host", rng.choice(["localhost", "other:1", "", *AUTHORITIES]))
    request.set(":authority", rng.choice(["localhost", None]))


@TARGET.add("http2/pseudo-header-order", is_http2)
def shuffle_pseudo_headers(request, rng):
    request.headers[:4] = rng.sample(request.headers[:4], 4)


@TARGET.add("http/path-escaped", may_be_tolerated=True)
def escape_in_path(request, rng):
    path = request.get(":path")
    at = rng.randrange(1, len(path))
    request.set(":path", f"{path[:at]}%{ord(path[at]):02X}{path[at + 1 :]}")


def add_query(name, queries):
    @TARGET.add(name, may_be_tolerated=True)
    def append_query(request, rng):
        request.set(":path", f"{request.get(':path')}?{rng.choice(queries)}")


add_query("http/query", ["", "key=YQ==&limit=1", "a;b", "%zz", "a[]={1}|^`\\", "?/", "\xc3\xa9"])
add_query("http/query-with-forbidden-bytes", ['a="b"', "<a>", "\xe9"])


@HEADERS.add("http/header-name")
def odd_name(request, rng):
    request.set(f"x{word(rng, TOKEN_CHARACTERS)}", "1")


@HEADERS.add("http/header-value")
def odd_value(request, rng):
    values = ["", " a ", "\ta\tb\t", "\xc3\xa9", "\xff\x80", word(rng, VISIBLE + " ")]
    name = rng.choice(["x-a", "user-agent", "cookie", "accept", "origin", "traceparent"])
    request.set(name, rng.choice(values))


@HEADERS.add("http/header-repeated")
def repeated_header(request, rng):
    name = rng.choice(["x-a", "user-agent", "cookie", "accept", "hasleader"])
    request.headers += [(name, rng.choice(["true", "a=b"])) for _ in range(rng.randint(2, 20))]


@HEADERS.add("http/headers-many")
def many_headers(request, rng):
    # Built with Go 1.27, etcd rejects a request with more than 500 headers in all.
    request.headers += [(f"x-{number}", "1") for number in range(rng.choice([80, 120, 450]))]


@HEADERS.add("http/header-large")
def large_header(request, rng):
    request.set("x-large", "a" * rng.choice([4100, 17_000, 30_000]))


@HEADERS.add("http/headers-above-32-kib")
def huge_header(request, rng):
    # Slightly above the limit, the outcome would depend on how much hyper reads at a time.
    request.set("x-large", "a" * 150_000)


HEADERS.add_header("http/te", "te", [None, "", "gzip", "Trailers"], may_be_tolerated=True)
HEADERS.add_header("http/accept-encoding", "accept-encoding", ["br", "identity;q=0", ""])


@HEADERS.add("http/token-without-authentication", may_be_tolerated=True)
def needless_token(request, rng):
    name = rng.choice(["token", "authorization", "grpc-metadata-token"])
    request.set(name, rng.choice(["", "abc.1", "Bearer abc", "Basic YTpi", "\xff"]))


@HEADERS.add("http2/connection-header", is_http2, may_be_tolerated=True)
def connection_header(request, rng):
    values = {
        "connection": "keep-alive",
        "keep-alive": "timeout=5",
        "proxy-connection": "keep-alive",
        "transfer-encoding": "chunked",
        "upgrade": "h2c",
    }
    name = rng.choice(list(values))
    request.set(name, values[name])


@HEADERS.add("http2/content-length", is_http2, may_be_tolerated=True)
def content_length(request, rng):
    length = len(request.body)
    wrong = ["0", str(length + 1), "", "-1", "many"] if is_grpc(request) else []
    request.set("content-length", rng.choice([str(length), f"00{length}", *wrong]))


HEADERS.add_header(
    "grpc/content-type",
    "content-type",
    [f"application/grpc{rest}" for rest in ["+proto", "+", "+json", ";", "; charset=utf-8"]],
    only=is_grpc,
)
HEADERS.add_header(
    "grpc/content-type-invalid",
    "content-type",
    ["Application/GRPC", "application/grpc-web", "application/grpc ;a", "", None],
    # With TLS, such a request is for the HTTP pages.
    only=lambda request: is_grpc(request) and request.route.alpn is None,
)
HEADERS.add_header(
    "grpc/timeout",
    "grpc-timeout",
    ["1H", "99999999H", "99999999M", "00000060S", "60000m", "99999999u"],
    only=is_grpc,
)
HEADERS.add_header(
    "grpc/timeout-invalid",
    "grpc-timeout",
    ["", "60", "60s", "+60S", "100000000u", "1.5M"],
    only=is_grpc,
    may_be_tolerated=True,
)
HEADERS.add_header(
    "grpc/accept-encoding",
    "grpc-accept-encoding",
    ["", "gzip", "identity, deflate, gzip", "zstd", "\xff"],
    only=is_grpc,
)
HEADERS.add_header(
    "grpc/binary-metadata",
    "grpc-trace-bin",
    ["", "AAE=", "AAE", "AAE,AAE", "?"],
    only=is_grpc,
    may_be_tolerated=True,
)
HEADERS.add_header(
    "grpc/client-api-version",
    "client-api-version",
    ["", "3.5", "99", "\xc3\xa9", "\xff"],
    only=is_grpc,
    may_be_tolerated=True,
)


@HEADERS.add("grpc/content-type-repeated", is_grpc, may_be_tolerated=True)
def repeated_content_type(request, rng):
    values = rng.sample(["application/grpc", "application/grpc+proto", "text/plain"], 2)
    request.set("content-type", None)
    request.headers += [("content-type", value) for value in values]


@HEADERS.add("grpc/reserved-metadata", is_grpc)
def reserved_metadata(request, rng):
    names = ["grpc-status", "grpc-message", "grpc-message-type", "grpc-previous-rpc-attempts"]
    request.set(rng.choice(names), rng.choice(["1", "a"]))


HEADERS.add_header(
    "json/content-type",
    "content-type",
    [
        "application/json; charset=utf-16",
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=a",
        "application/x-protobuf",
        "text/plain",
        ";",
        "",
    ],
    only=is_json,
)
HEADERS.add_header("json/accept", "accept", ["*/*", "text/html", "application/grpc"], only=is_json)
HEADERS.add_header("json/content-encoding", "content-encoding", ["identity", "gzip"], only=is_json)
HEADERS.add_header(
    "json/timeout",
    "grpc-timeout",
    ["60S", "", "0S", "+60S", "60000000000n", "000000001H", "60", "60s"],
    only=is_json,
)


@HEADERS.add("json/metadata", is_json, may_be_tolerated=True)
def gateway_metadata(request, rng):
    names = ["a", "a-bin", "a!", "", "hasleader", "content-type", "te", "grpc-encoding"]
    name = rng.choice([*names, "grpc-timeout", "client-api-version"])
    request.set(f"grpc-metadata-{name}", rng.choice(["true", "", "\xff"]))
