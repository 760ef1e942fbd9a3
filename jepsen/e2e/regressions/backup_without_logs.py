#!/usr/bin/env python3
"""Backup tools exclude logs by their names. A copy of a data directory must start nevertheless."""

import shutil

from harness import Member, b64, check, dir, end


def check_copy(name, member):
    member.put("key", name)
    member.put("later")
    member.stop()
    shutil.copytree(
        f"{dir}/{name}", f"{dir}/{name}.copy", ignore=shutil.ignore_patterns("*.log", "log", "logs")
    )
    found = Member("--data-dir", f"{dir}/{name}.copy").post("kv/range", {"key": b64("key")})
    check(f"{name}: the copy has the data", found["kvs"][0]["value"] == b64(name))


check_copy("new", Member("--data-dir", f"{dir}/new"))
end()
