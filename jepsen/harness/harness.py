"""Functions for the Python scripts here: one member, requests through its JSON gateway, and promises that must hold.

Each script plays one situation that a user met. Its first argument is the server's binary, and mainstayctl lies beside it.
"""
import atexit
import base64
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

server = os.path.realpath(sys.argv[1])
ctl = os.path.join(os.path.dirname(server), "mainstayctl")
dir = tempfile.mkdtemp(prefix="situation.")
broken = False
_taken, _processes = set(), []


def _clean():
    for process in _processes:
        process.kill()
        process.wait()
    shutil.rmtree(dir, ignore_errors=True)


atexit.register(_clean)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))


def check(promise, holds, details=""):
    """Prints whether a promise holds. `end` exits with 1 if one does not."""
    global broken
    print(("ok: " if holds else "FAILED: ") + promise, details, flush=True)
    broken |= not holds


def end():
    sys.exit(broken)


def port():
    """Returns a port that nobody uses."""
    while True:
        found = random.randrange(20000, 32000)
        with socket.socket() as probe:
            if found not in _taken and probe.connect_ex(("127.0.0.1", found)):
                _taken.add(found)
                return found


def b64(value):
    """Encodes a string or bytes for a JSON field of the type bytes."""
    return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()


class Member:
    """A cluster of one member. It serves when the constructor returns."""

    def __init__(self, *flags, tls=None, stderr=None, through=()):
        self.port, peer = port(), f"http://127.0.0.1:{port()}"
        self.tls, self.url = tls, f"http{'s' if tls else ''}://127.0.0.1:{self.port}"
        self.log = os.path.join(dir, f"{self.port}.log")
        with open(self.log, "w") as log:
            command = [server, "--name", "a", "--data-dir", os.path.join(dir, str(self.port)), "--listen-client-urls", self.url,
                       "--advertise-client-urls", self.url, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                       "--initial-cluster", f"a={peer}", *flags]
            self.process = subprocess.Popen([*through, *command], stdout=subprocess.DEVNULL, stderr=log if stderr is None else stderr)
        _processes.append(self.process)
        for _ in range(200):
            try:
                self.post("kv/range", {"key": b64("a")}, timeout=1)
                return
            except OSError as error:
                # A member that requires passwords serves, too.
                if isinstance(error, urllib.error.HTTPError) and b"user name is empty" in error.read():
                    return
                time.sleep(0.1)
        sys.exit("the member does not serve")

    def open(self, path, body, token="", timeout=30):
        request = urllib.request.Request(f"{self.url}/v3/{path}", json.dumps(body).encode(), {"Authorization": token} if token else {})
        return urllib.request.urlopen(request, timeout=timeout, context=self.tls)

    def post(self, path, body, token="", timeout=30):
        """Returns the response to a request. Errors are OSErrors."""
        return json.load(self.open(path, body, token, timeout))

    def put(self, key, value="", token="", timeout=30):
        return self.post("kv/put", {"key": b64(key), "value": b64(value)}, token, timeout)

    def timed(self, *request):
        """Returns how long a request took, and its error, which is empty if it succeeded."""
        began, error = time.time(), ""
        try:
            self.post(*request)
        except urllib.error.HTTPError as rejection:
            error = rejection.read().decode().strip()
        except OSError as failure:
            error = str(failure)
        return time.time() - began, error

    def require_passwords(self, **users):
        """Turns authentication on. Each user gets a password and may read and write the keys that begin with a prefix."""
        self.post("auth/user/add", {"name": "root", "password": "root"})
        self.post("auth/user/grant", {"user": "root", "role": "root"})
        for name, (password, prefix) in users.items():
            self.post("auth/role/add", {"name": name})
            after = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            permission = {"permType": "READWRITE", "key": b64(prefix), "range_end": b64(after)}
            self.post("auth/role/grant", {"name": name, "perm": permission})
            account = {"password": password} if password else {"options": {"no_password": True}}
            self.post("auth/user/add", {"name": name, **account})
            self.post("auth/user/grant", {"user": name, "role": name})
        self.post("auth/enable", {})

    def authenticate(self, name, password):
        return self.post("auth/authenticate", {"name": name, "password": password})["token"]

    def resident_mb(self):
        """Returns the member's resident memory."""
        with open(f"/proc/{self.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) // 1024
