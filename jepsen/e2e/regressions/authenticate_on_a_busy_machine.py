#!/usr/bin/env python3
"""Password logins must not starve while other processes keep all CPUs busy: the median may be at
most twice that on the idle machine, plus one second."""

import multiprocessing
import os
import signal
import statistics
import time

from harness import Member, check, end


def burn():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    until = time.time() + 60
    while time.time() < until:
        pass


member = Member()
member.require_passwords()


def median(count):
    return statistics.median(
        member.timed("auth/authenticate", {"name": "root", "password": "root"})[0]
        for _ in range(count)
    )


idle = median(5)
burners = [multiprocessing.Process(target=burn, daemon=True) for _ in range(2 * os.cpu_count())]
for burner in burners:
    burner.start()
time.sleep(1)
busy = median(7)
for burner in burners:
    burner.terminate()
check(
    "authentications do not starve",
    busy <= 1 + 2 * idle,
    f"{busy:.2f} s, and {idle:.2f} s on the idle machine",
)
end()
