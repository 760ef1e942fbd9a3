"""A small client for the apiserver in KUBECONFIG. kubernetes.sh sets that variable, and
puts this folder on PYTHONPATH.

Each thread has its own connection. Unlike the official Kubernetes clients, `call` never retries,
so a test sees every failure.
"""

import base64
import http.client
import json
import os
import re
import ssl
import tempfile
import threading
import time

MERGE_PATCH = "application/merge-patch+json"

with open(os.environ["KUBECONFIG"]) as _file:
    _config = _file.read()


def _pem(name):
    return base64.b64decode(re.search(name + r"-data: (\S+)", _config)[1]).decode()


_host = re.search(r"server: https://(\S+)", _config)[1]
_tls = ssl.create_default_context(cadata=_pem("certificate-authority"))
with tempfile.NamedTemporaryFile("w") as _file:
    _file.write(_pem("client-certificate") + _pem("client-key"))
    _file.flush()
    _tls.load_cert_chain(_file.name)
_thread = threading.local()


def _connect(timeout=70):
    return http.client.HTTPSConnection(_host, context=_tls, timeout=timeout)


def call(method, path, body=None, kind="application/json", agent="harness"):
    """Returns the status and the response. The status is 0 if the connection broke. `agent` becomes
    the field manager."""
    # The apiserver closes idle connections.
    if not getattr(_thread, "connection", None) or time.monotonic() - _thread.used > 30:
        _thread.connection = _connect()
    _thread.used = time.monotonic()
    try:
        _thread.connection.request(
            method, path, body and json.dumps(body), {"Content-Type": kind, "User-Agent": agent}
        )
        response = _thread.connection.getresponse()
        data = response.read()
        return response.status, json.loads(data) if data[:1] == b"{" else {"message": data.decode()}
    except (OSError, http.client.HTTPException) as error:
        _thread.connection = None
        return 0, {"message": repr(error)}


def must(method, path, *arguments, **options):
    """Returns the response, or raises OSError unless the status is 2xx. Retries on 429, which the
    apiserver returns while it fills the cache of a new resource."""
    for _ in range(60):
        status, response = call(method, path, *arguments, **options)
        if status != 429:
            break
        time.sleep(0.5)
    if not 200 <= status < 300:
        raise OSError(f"{method} {path}: {status} {response.get('message')}")
    return response


def watch(path, version, timeout=70):
    """Yields the events after resource version `version`, until the apiserver closes the watch."""
    connection = _connect(timeout)
    connection.request("GET", f"{path}?watch=1&resourceVersion={version}")
    response = connection.getresponse()
    if response.status != 200:
        raise OSError(f"watch {path}: {response.status} {response.read().decode()}")
    yield from map(json.loads, response)
