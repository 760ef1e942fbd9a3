#!/usr/bin/env python3
"""An operator limits the number of tasks (TasksMax=, pids.max). With any limit, a member either
runs with all of its threads or ends with the remedy."""

import os
import subprocess

from harness import check, end, member_command, skip


def run(tasks, *command):
    """Runs a command until it ends, or for five seconds. The limit counts the tasks of a user, and
    does not apply to root."""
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
# The log needs the second thread.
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
