#!/usr/bin/env python3
"""A cluster from `setup` is born locked, compares its settings, and spreads a revocation."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import harness
from harness import check, until

harness.isolate()
os.chdir(harness.dir)
processes = {}


def run(*words, **options):
    done = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options)
    return done.stdout.decode()


def ctl(*words, at=1, user="root", **options):
    flags = [f"--endpoints=https://127.0.0.1:{at}000", "--cacert=ca.crt"]
    return run(harness.ctl, *flags, f"--cert={user}.crt", f"--key={user}.key", *words, **options)


def setup(*flags):
    return run(harness.ctl, "setup", *flags)


def page(n, path):
    return run("curl", "-sm10", f"127.0.0.1:{n}002/{path}")


def start(n, folder=None):
    config = f"--config-file={folder or f'm{n}'}/mainstay.yaml"
    processes[n] = harness.spawn([harness.server, config], stderr=Path(f"m{n}.log").open("a"))


def stop(n):
    processes[n].terminate()
    processes[n].wait()


def writes(n, user="root"):
    return ctl("put", "/shop/k", "v", at=n, user=user) == "OK\n"


def restart(n, folder=None):
    stop(n)
    start(n, folder)
    until(lambda: writes(n)) or sys.exit(f"m{n} does not serve")


def says(what, words, text):
    check(what, words in text, "" if words in text else text)


def edit(path, old, new):
    text = Path(path).read_text()
    assert old in text
    Path(path).write_text(text.replace(old, new))


def doctor():
    return ctl("doctor", "--skip=disk,clocks,network,elections,backup")


def born_locked():
    Path("settings.yaml").write_text("enable-status-page: true\nquota-backend-bytes: 90000000\n")
    members = [f"m{n}=127.0.0.1:{n}000" for n in (1, 2, 3)]
    setup(*members, "--client=shop,cart,nobody")
    start(1)
    start(2)
    until(lambda: "ok" in page(2, "livez"))
    report = ctl("get", "k")
    check("a waiting member is not blamed on a certificate", "certificate" not in report, report)
    report = doctor()
    check("nor does it need a recovery", "recover" not in report and ":3001" in report, report)
    start(3)
    until(lambda: all(writes(n) for n in (1, 2, 3))) or sys.exit("the cluster does not start")

    for words in ["user", "add", "intruder:p"], ["get", "/shop/k"], ["snapshot", "save", "b.db"]:
        says(f"a tenant's {words[0]} is denied", "only root's", ctl(*words, user="shop"))
    says("probes stay open", "ok", page(1, "readyz"))
    ctl("role", "add", "shop")
    ctl("role", "grant-permission", "shop", "readwrite", "--prefix", "/shop/")
    for user in "shop", "cart":
        ctl("user", "add", user, "--no-password")
        ctl("user", "grant-role", user, "shop")
    ctl("auth", "enable", "--create-root")
    check("authentication lets it in", writes(1, "shop"))
    says("authentication stays on", "--require-auth", ctl("auth", "disable"))


def next_steps():
    says("a denial names the certificate's user", '"nobody"', ctl("get", "k", user="nobody"))
    tls = ["--cacert", "ca.crt", "--cert", "root.crt", "--key", "root.key"]
    run("curl", "-s", *tls, "https://127.0.0.1:1000/v3/kv/range", "-d", "{}")
    for words in "names no user", "--gateway-client":
        check(f"the log says: {words}", until(lambda it=words: it in Path("m1.log").read_text(), 9))
    script = f". ./root.env; {harness.ctl} --endpoints https://127.0.0.1:2000 endpoint status"
    says("a flag wins over its variable", ":2000", run("sh", "-c", script))
    says("a new client is told its own file", "new.env", setup("--client=new"))


def settings():
    check("equal settings are no finding", "differ" not in doctor())
    edit("settings.yaml", "90000000", "80000000")
    says("one edit changes all files", "Restart one member", setup())
    restart(1)
    difference = "--quota-backend-bytes (m1: 80000000; m2 and m3: 90000000)"
    check("doctor names a difference", until(lambda: difference in doctor(), 30))
    check("so does the status page", until(lambda: difference in page(2, "status"), 30))
    restart(2)
    restart(3)
    check("the rolling restart ends it", until(lambda: "differ" not in doctor(), 30))
    edit("settings.yaml", "quota-backend", "quoat-backend")
    says("a misspelt setting is an error", "no setting quoat", setup())
    edit("settings.yaml", "quoat-backend", "quota-backend")


def small_quota():
    for n in range(6):
        ctl("put", f"large/{n}", input=os.urandom(1 << 20))
    for n, ending in (1, ".copies"), (2, ".copies"), (3, ".saved"):
        edit(f"m{n}/mainstay.yaml", ".backups", ending)
    says("setup names what a new member lacks", "others: backup-dir", setup("m4=127.0.0.1:4000"))
    edit("m4/mainstay.yaml", "80000000", "4000000")
    add = ["member", "add", "m4", "--learner", "--peer-urls=https://127.0.0.1:4001"]
    until(lambda: "added" in ctl(*add), pause=1)
    start(4)
    advice = "--quota-backend-bytes=80000000"
    check(
        "a member with a small quota says what it needs", until(lambda: advice in page(4, "readyz"))
    )
    check("its log too", until(lambda: advice in Path("m4.log").read_text(), 20))
    check("it harms nobody", not writes(4) and writes(1) and not ctl("alarm", "list"))
    says("doctor reports it", "quota", doctor())

    edit("m4/mainstay.yaml", "4000000", "7200000")
    edit("m4/mainstay.yaml", "read-replica: false", "read-replica: true")
    stop(4)
    start(4)
    until(lambda: "ok" in page(4, "readyz"), pause=0.01)
    says(
        "its first write is too large", "space exceeded", ctl("put", "k", at=4, input=b"x" * 10**6)
    )
    check("that harms nobody either", writes(1) and not ctl("alarm", "list"))

    edit("m4/mainstay.yaml", "7200000", "12000000")
    restart(4)
    check("it serves while the store fits", until(lambda: writes(4)))
    for n in range(6, 14):
        ctl("put", f"large/{n}", input=os.urandom(1 << 20))
    check("it rejects writes when the store has grown", until(lambda: not writes(4), 20))
    check("and still harms nobody", writes(1) and not ctl("alarm", "list"))
    edit("m4/mainstay.yaml", "12000000", "80000000")
    restart(4)


def revocation():
    # m2 runs from a copy of its folder, and m3 is down.
    shutil.copytree("m2", "copy")
    edit("copy/mainstay.yaml", "/m2/", "/copy/")
    restart(2, "copy")
    stop(3)
    flags = ["--endpoints=https://127.0.0.1:2000", "--cacert=ca.crt", "--cert=cart.crt"]
    watch = [harness.ctl, *flags, "--key=cart.key", "watch", "/shop/k"]
    harness.spawn(watch, stdout=Path("events").open("w"), stderr=subprocess.DEVNULL)
    until(lambda: writes(1) and Path("events").read_text())

    says("one command revokes", "on all members", ctl("certificate", "revoke", "cart.crt"))
    says("a new connection fails", "may be revoked", ctl("get", "/shop/k", at=2, user="cart"))
    time.sleep(2)
    ctl("put", "/shop/k", "later")
    time.sleep(1)
    check("an open watch ends", "later" not in Path("events").read_text())
    start(3)
    check("a member that was down follows", until(lambda: writes(3)) and not writes(3, "cart"))
    check("other clients go on", writes(3, "shop"))
    says(
        "the caller cannot be revoked",
        "lock the caller out",
        ctl("certificate", "revoke", "root.crt"),
    )
    says("only root revokes", "denied", ctl("certificate", "revoke", "root.crt", user="shop"))
    says("a CA cannot be revoked", "--trusted-ca-file", ctl("certificate", "revoke", "ca.crt"))
    listed = ctl("certificate", "list")
    says("the list has the name", ", cart", listed)
    ctl("certificate", "reinstate", listed.split(",")[0])
    check("a mistake can be undone", until(lambda: writes(2, "cart"), 20))

    for end in "crt", "key":
        shutil.copy(f"root.{end}", f"stolen.{end}")
    says("setup tells the cluster", "All members reject", setup("--revoke=shop,root"))
    check("so an old file undoes nothing", not writes(2, "shop") and not writes(2, "stolen"))
    check("root has a new certificate", writes(2))
    check("doctor names the old file", until(lambda: "--client-crl-file" in doctor(), 30))


born_locked()
next_steps()
settings()
small_quota()
revocation()
harness.end()
