#!/usr/bin/env python3
"""Under any task limit (TasksMax=, pids.max), a member must either start all its threads or exit
with a message that says how to raise the limit."""

import os
import subprocess

from harness import check, end, member_command, skip


def run(tasks, *command):
    """Runs a command for up to five seconds with RLIMIT_NPROC set to `tasks`. We switch to an
    unused UID, because the limit is per user and doesn't apply to root."""
    user = [
        "setpriv",
        f"--reuid={40000 + os.getpid() % 20000}",
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
    ]
    return subprocess.run(
        ["timeout", "5", *user, "prlimit", f"--nproc={tasks}", *command],
        capture_output=True,
        text=True,
    )


if [run(tasks, "sh", "-c", "true & wait").returncode == 0 for tasks in (1, 2)] != [False, True]:
    skip("a limit on tasks", "this user may not limit the tasks of another one")
    end()

TIMED_OUT = 124
command = member_command()
# Start at 2, because logging needs a thread of its own.
for tasks in range(2, 1000):
    ended = run(tasks, *command)
    if ended.returncode != 1 or "TasksMax=" not in ended.stderr or "panicked" in ended.stderr:
        break
check(
    "the member ends with the remedy until it has enough tasks",
    tasks > 2 and ended.returncode == TIMED_OUT,
    f"{tasks} tasks",
)
check("no task of the member has panicked", "panicked" not in ended.stderr, ended.stderr[-500:])
end()
