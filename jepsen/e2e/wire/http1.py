"""An HTTP/1 client that sends any bytes, and keeps the chunk boundaries of a response."""

from dataclasses import dataclass, field


@dataclass
class Response:
    version: str
    status: int
    # Pairs of a name and a value, in the order and spelling of the server.
    headers: list
    # A body that is not chunked is one item.
    chunks: list = field(default_factory=list)
    trailers: list = field(default_factory=list)

    def header(self, name):
        """Returns the first value of the header `name`, given in lower case, or None."""
        return next((value for key, value in self.headers if key.lower() == name), None)

    @property
    def is_chunked(self):
        return self.header("transfer-encoding") == "chunked"

    @property
    def body(self):
        return b"".join(self.chunks)


def request(path, body=b"", headers=(), method="POST"):
    """Returns the bytes of a valid request. `headers` are additional pairs."""
    lines = [f"{method} {path} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in headers]
    return "\r\n".join(lines).encode("latin-1") + b"\r\n\r\n" + body


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


class Connection:
    """Reads raise ConnectionError if the server closes the connection too early."""

    def __init__(self, socket):
        self.socket = socket
        self._incoming = socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._incoming.close()
        self.socket.close()

    def send(self, data):
        self.socket.sendall(data)

    def post(self, path, body, headers=()):
        self.send(request(path, body, headers))
        return self.read_response()

    def read_response(self):
        response = self.read_head()
        self.read_body(response)
        return response

    def read_head(self):
        words = self._read_line().split(" ")
        return Response(version=words[0], status=int(words[1]), headers=self._read_fields())

    def read_body(self, response):
        length = response.header("content-length")
        if response.status < 200 or response.status in (204, 304):
            return
        if response.is_chunked:
            while self.read_chunk(response):
                pass
        elif length is None:
            response.chunks.append(self._incoming.read())
        else:
            response.chunks.append(self._read(int(length)))

    def read_chunk(self, response):
        """Adds the next chunk to `response` and returns it. Returns b"" at the end of the body."""
        size = int(self._read_line().split(";")[0], 16)
        if size == 0:
            response.trailers = self._read_fields()
            return b""
        data = self._read(size)
        self._read_line()
        response.chunks.append(data)
        return data

    def _read_fields(self):
        fields = []
        for line in iter(self._read_line, ""):
            name, _, value = line.partition(":")
            fields.append((name, value.strip()))
        return fields

    def _read_line(self):
        line = self._incoming.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the server closed the connection")
        return line.decode("latin-1").rstrip("\r\n")

    def _read(self, size):
        data = self._incoming.read(size)
        if len(data) < size:
            raise ConnectionError("the server closed the connection")
        return data
