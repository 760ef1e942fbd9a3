#!/usr/bin/env python3
"""Backup tools exclude logs by their names. A copy of a data directory must start nevertheless."""

import glob
import os
import shutil
import subprocess

from harness import Member, b64, check, ctl, dir, end


def check_copy(name, member):
    member.put("key", name)
    member.put("later")
    check(
        f"{name}: the running member has renamed its log",
        os.path.exists(f"{dir}/{name}/member/raft"),
    )
    member.stop()
    shutil.copytree(
        f"{dir}/{name}", f"{dir}/{name}.copy", ignore=shutil.ignore_patterns("*.log", "log", "logs")
    )
    found = Member("--data-dir", f"{dir}/{name}.copy").post("kv/range", {"key": b64("key")})
    check(f"{name}: the copy has the data", found["kvs"][0]["value"] == b64(name))


check_copy("new", Member("--data-dir", f"{dir}/new"))

Member("--data-dir", f"{dir}/upgraded", "--format-level-max=2").stop()
member = Member("--data-dir", f"{dir}/upgraded")
member.put("key")
check(
    "the old name stays while a rollback is possible",
    glob.glob(f"{dir}/upgraded/member/log/*1.raft"),
)
subprocess.run([ctl, "--endpoints", member.url, "upgrade", "finalize"], check=True)
check_copy("upgraded", member)

Member("--data-dir", f"{dir}/chosen", "--wal-dir", f"{dir}/chosen/member/log").put("key")
check("a --wal-dir keeps its name", not os.path.exists(f"{dir}/chosen/member/raft"))
end()
