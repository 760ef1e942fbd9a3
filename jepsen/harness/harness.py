"""The harness of the Python tests: one member, requests through its JSON gateway, and checks.

A test runs as `TEST DIR`, where DIR has Mainstay's programs. scripts/e2e puts this folder on
PYTHONPATH.
"""

import atexit
import base64
import contextlib
import http.client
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

server, ctl = (
    os.path.realpath(os.path.join(sys.argv[1], name)) for name in ("mainstay", "mainstayctl")
)
dir = tempfile.mkdtemp()
_taken_ports = os.environ.get("TAKEN_PORTS", dir)
FAILURES = (OSError, http.client.HTTPException, ValueError)
broken = False
_processes, _cgroups = [], []


def _clean():
    for process in _processes:
        process.kill()
        process.wait()
    for group in _cgroups:
        os.rmdir(group)
    shutil.rmtree(dir, ignore_errors=True)


atexit.register(_clean)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))


def check(promise, holds, details=""):
    """Prints the result of a check. If any check fails, `end` exits with 1."""
    global broken
    print(("ok: " if holds else "FAILED: ") + promise, details, flush=True)
    broken |= not holds


def end():
    sys.exit(broken)


def skip(what, why):
    """Reports a check that cannot run here. With NO_SKIP=1, that is a failure."""
    if os.environ.get("NO_SKIP"):
        check(what, False, f"was skipped, because {why}")
    else:
        print(f"!!! SKIPPED: {what} because {why}")


def until(condition, seconds=90, pause=0.1):
    """Returns the first true result of `condition`, or None."""
    end = time.time() + seconds
    while time.time() < end:
        with contextlib.suppress(*FAILURES):
            if result := condition():
                return result
        time.sleep(pause)


def isolate():
    """Runs the test again in a network of its own, where it may use any port."""
    if "ISOLATED" not in os.environ:
        inner = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && ISOLATED=1 exec "$@"', "-"]
        sys.exit(subprocess.call([*inner, sys.executable, *sys.argv]))


def certs(*arguments):
    """Makes certificates in `dir`. See jepsen/harness/certs."""
    script = os.path.join(os.path.dirname(__file__), "certs")
    subprocess.run([script, dir, *arguments], check=True, stdout=subprocess.DEVNULL)


def spawn(command, **options):
    """Starts a process, which is killed when the test exits."""
    _processes.append(subprocess.Popen(command, **options))
    return _processes[-1]


def _take_port(port):
    """Reserves a port like `take_port` in harness.sh. Returns False if it is taken."""
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", port)) == 0:
            return False
    try:
        os.mkdir(os.path.join(_taken_ports, str(port)))
    except FileExistsError:
        return False
    return True


def free_port():
    """Reserves and returns an unused port."""
    while True:
        port = random.randrange(20000, 32000)
        # Beside an etcd, Mainstay also listens at its --switch-port-offset.
        if _take_port(port) and _take_port(port + 113):
            return port


def member_command(port=None, scheme="http"):
    """Returns the command line for a single-member cluster. Flags appended to it override the ones
    here."""
    port = port or free_port()
    client, peer = f"{scheme}://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    return [
        server,
        "--name",
        "a",
        "--data-dir",
        f"{dir}/{port}.etcd",
        "--listen-client-urls",
        client,
        "--advertise-client-urls",
        client,
        "--listen-peer-urls",
        peer,
        "--initial-advertise-peer-urls",
        peer,
        "--initial-cluster",
        f"a={peer}",
    ]


def b64(value):
    """Encodes a string or bytes for a JSON field of the type bytes."""
    return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()


class MemoryLimit:
    """A cgroup for commands that begin with `prefix`. Skips the test if it cannot be created."""

    def __init__(self, megabytes):
        root = "/sys/fs/cgroup"
        is_v2 = os.path.exists(f"{root}/cgroup.controllers")
        try:
            group = tempfile.mkdtemp(dir=root if is_v2 else f"{root}/memory")
            _cgroups.append(group)
            self.file = group + ("/memory.max" if is_v2 else "/memory.limit_in_bytes")
            self.set(megabytes)
        except OSError as error:
            skip("the memory limit", f"it needs a cgroup: {error}")
            end()
        self.prefix = ["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "-"]

    def set(self, megabytes):
        with open(self.file, "w") as file:
            file.write(f"{megabytes}M")


class Member:
    """A single-member cluster. The constructor blocks until it serves requests."""

    def __init__(self, *flags, tls=None, stderr=None, through=()):
        scheme = "https" if tls else "http"
        self.port, self.tls = free_port(), tls
        self.url = f"{scheme}://127.0.0.1:{self.port}"
        command = [*member_command(self.port, scheme), *flags]
        with open(f"{dir}/{self.port}.log", "w") as log:
            self.process = spawn(
                [*through, *command],
                stdout=subprocess.DEVNULL,
                stderr=log if stderr is None else stderr,
            )
        deadline = time.time() + 120
        while time.time() < deadline and self.process.poll() is None:
            try:
                self.post("kv/range", {"key": b64("a")}, timeout=5)
                return
            except OSError as error:
                # With authentication enabled, this error also proves that the member is up.
                if (
                    isinstance(error, urllib.error.HTTPError)
                    and b"user name is empty" in error.read()
                ):
                    return
                time.sleep(0.1)
        sys.exit("the member does not serve")

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def open(self, path, body, token="", timeout=30):
        request = urllib.request.Request(
            f"{self.url}/v3/{path}",
            json.dumps(body).encode(),
            {"Authorization": token} if token else {},
        )
        return urllib.request.urlopen(request, timeout=timeout, context=self.tls)

    def post(self, path, body, token="", timeout=30):
        """Sends a request and returns the parsed response. Raises OSError on failure."""
        return json.load(self.open(path, body, token, timeout))

    def put(self, key, value="", token="", timeout=30):
        return self.post("kv/put", {"key": b64(key), "value": b64(value)}, token, timeout)

    def timed(self, *request):
        """Calls `post`, and returns (seconds taken, error message or "")."""
        began, error = time.time(), ""
        try:
            self.post(*request)
        except urllib.error.HTTPError as rejection:
            error = rejection.read().decode().strip()
        except OSError as failure:
            error = str(failure)
        return time.time() - began, error

    def require_passwords(self, **users):
        """Enables authentication. Each `name=(password, prefix)` creates a user who may read and
        write the keys under that prefix."""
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
        with open(f"/proc/{self.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("VmRSS")) // 1024
