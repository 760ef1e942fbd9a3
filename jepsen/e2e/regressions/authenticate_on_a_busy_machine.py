#!/usr/bin/env python3
"""Password logins must not starve while other processes keep all CPUs busy: the median may be at
most twice that on the idle machine, plus one second."""

import multiprocessing
import os
import signal
import statistics
import time

from harness import Member, check, end


def burn(all_burn):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    all_burn.wait()
    until = time.time() + 60
    while time.time() < until:
        pass


# With the default method, each burner would run this whole script again.
multiprocessing.set_start_method("fork")
member = Member()
member.require_passwords()


def median(count):
    return statistics.median(
        member.timed("auth/authenticate", {"name": "root", "password": "root"})[0]
        for _ in range(count)
    )


idle = median(5)
count = 2 * os.cpu_count()
all_burn = multiprocessing.Barrier(count + 1, timeout=60)
burners = [multiprocessing.Process(target=burn, args=[all_burn], daemon=True) for _ in range(count)]
for burner in burners:
    burner.start()
all_burn.wait()
busy = median(7)
for burner in burners:
    burner.terminate()
check(
    "authentications do not starve",
    busy <= 1 + 2 * idle,
    f"{busy:.2f} s, and {idle:.2f} s on the idle machine",
)
end()
