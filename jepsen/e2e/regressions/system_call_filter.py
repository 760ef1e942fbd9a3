#!/usr/bin/env python3
"""A member must survive a seccomp filter that forbids the calls that etcd does not need, whether
the filter kills or returns an error."""

import ctypes
import os
import platform
import struct
import subprocess
import sys

# fadvise64, mlockall, mremap, sync_file_range, and then systemd's group @resources.
CALLS = {
    "x86_64": [221, 151, 25, 277, 141, 142, 144, 160, 203, 237, 238, 251, 256, 279, 314],
    "aarch64": [223, 230, 216, 84, 140, 118, 119, 164, 122, 235, 237, 30, 238, 239, 274],
}[platform.machine()]
ALLOW = 0x7FFF0000
ACTIONS = {"kills": 0x80000000, "fails": 0x00050001}

if sys.argv[1] in ACTIONS:
    steps = [(0x20, 0, 0, 0)]
    steps += [(0x15, len(CALLS) - at, 0, number) for at, number in enumerate(CALLS)]
    steps += [(6, 0, 0, ALLOW), (6, 0, 0, ACTIONS[sys.argv[1]])]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in steps))
    prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
    assert prctl(38, word(1), word(0), word(0), word(0)) == 0  # PR_SET_NO_NEW_PRIVS
    assert prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
    os.execv(sys.argv[2], sys.argv[2:])

from harness import Member, check, ctl, dir, end  # noqa: E402

for action in ACTIONS:
    through = [sys.executable, os.path.abspath(__file__), action]
    member = Member("--memory-mlock", through=through)
    for number in range(6):
        member.put(f"k{number}", os.urandom(1_000_000))
    for command in "compaction 5 --physical", "defrag", f"snapshot save {dir}/{action}":
        words = [*through, ctl, f"--endpoints={member.url}", "--command-timeout=60s"]
        done = subprocess.run([*words, *command.split()], capture_output=True, text=True)
        check(f"{command} with a filter that {action}", done.returncode == 0, done.returncode)
    check("the member still runs", member.process.poll() is None, member.process.poll())
    member.stop()
end()
