#!/usr/bin/env python3
"""A client of `setup` has only what it was granted, from before the first start to a restore, and
while etcd serves."""

import os
import subprocess
import sys
from pathlib import Path

import harness
from harness import check, until

harness.isolate()
script = Path(__file__).resolve().parents[3] / "scripts/etcd"
os.environ["PATH"] = subprocess.check_output(script, text=True).strip() + ":" + os.environ["PATH"]
os.chdir(harness.dir)


def run(*words, stdin=""):
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(words, input=stdin, text=True, **output)


def setup(*flags):
    return run(harness.ctl, "setup", *flags)


def ctl(*words, user="root", **options):
    tls = ["--cacert=ca.crt", f"--cert={user}.crt", f"--key={user}.key"]
    return run(harness.ctl, "--endpoints=https://127.0.0.1:2379", *tls, *words, **options)


def writes(user, key):
    return ctl("put", key, "v", user=user).returncode == 0


def says(what, words, done, fails=False):
    holds = words in done.stdout and bool(done.returncode) == fails
    check(what, holds, "" if holds else done.stdout)


def spawn(name="m1"):
    command = [harness.server, f"--config-file={name}/mainstay.yaml"]
    return harness.spawn(command, stderr=Path(f"{name}.log").open("w"))


def start():
    member = spawn()
    until(lambda: writes("root", "k"), 40) or sys.exit(Path("m1.log").read_text())
    return member


def stop(member):
    member.terminate()
    member.wait()


def grants():
    first = setup("m1=127.0.0.1", "--client=shop", "--prefix=/shop/", "--admin=api")
    says("grants before the start wait", "--grant", first)
    says("a client without a prefix is told so", "grants idle nothing", setup("--client=idle"))
    early = setup("--grant", "--command-timeout=1s")
    says("a grant fails without a cluster", "not taken", early, fails=True)
    member = start()
    check("only root is served", not any(writes(it, "/shop/k") for it in ("shop", "api", "idle")))
    ctl("snapshot", "save", "early.db")

    says("the running cluster takes them", "/shop/", setup("--grant"))
    check("a client has its prefix", writes("shop", "/shop/k"))
    check("and no other", not writes("shop", "/shoq") and not writes("idle", "/idle/k"))
    for words in ["snapshot", "save", "b.db"], ["compaction", "2"], ["user", "add", "a:b"]:
        says(f"its {words[0]} is denied", "denied", ctl(*words, user="shop"), fails=True)
    says("an administrator takes backups", "saved", ctl("snapshot", "save", "b.db", user="api"))
    says("enabling it again succeeds", "Enabled", ctl("auth", "enable", "--create-root"))

    ctl("role", "revoke-permission", "shop", "--prefix", "/shop/")
    setup("--client=cart", "--prefix=/a,b/", "--prefix=/c/")
    check("one command adds a client", writes("cart", "/a,b/k") and writes("cart", "/c/k"))
    check("a comma splits no prefix", not writes("cart", "/ax"))
    check("what root has withdrawn stays so", not writes("shop", "/shop/k"))
    ctl("user", "add", "ann", "--interactive=false", stdin="two words\n")
    says("a password is used whole", "ann", ctl("user", "get", "ann", "--user=ann:two words"))
    reused_names()

    stop(member)
    restore = ["snapshot", "restore", "early.db", "--config-file=m1/mainstay.yaml", "--replace"]
    run(f"{harness.server}utl", *restore).check_returncode()
    member = start()
    check("a backup without users opens nothing", not writes("cart", "/c/k"))
    return member


def reused_names():
    restricted = setup("--client=api", "--prefix=/api/")
    says("a prefix does not pretend to restrict root", "administrator", restricted, fails=True)
    says("nor does a plain --client", "keeps any earlier access", setup("--client=api"))
    ctl("user", "delete", "cart")
    again = setup("--client=cart", "--prefix=/d/")
    says("a new client does not get an old role", "role delete cart", again, fails=True)
    check("and has nothing", not writes("cart", "/c/k") and not writes("cart", "/d/k"))
    ctl("role", "delete", "cart")
    says("the advice works", "/d/", setup("--client=cart", "--prefix=/d/"))
    says("a further prefix is added", "earlier access", setup("--client=cart", "--prefix=/e/"))
    says("a client cannot have a member's name", "both", setup("--client=m1"), fails=True)


def renewal():
    os.mkdir("renewed")
    os.chdir("renewed")
    setup("m1=127.0.0.1", "--client=kept")
    member = start()
    setup("--client=lost", "--prefix=/lost/")
    keys = {name: Path(f"{name}.key").read_text() for name in ("kept", "lost")}
    ctl("certificate", "revoke", "lost.crt")
    says("a renewal knows of a revocation", "lost.crt gets a new key", setup("--renew"))
    unchanged = [name for name, key in keys.items() if Path(f"{name}.key").read_text() == key]
    check("it replaces only that key", unchanged == ["kept"] and writes("lost", "/lost/k"))
    stop(member)
    os.chdir("..")


def opened_by_hand():
    os.mkdir("opened")
    os.chdir("opened")
    setup("m1=127.0.0.1", "--client=old")
    config = Path("m1/mainstay.yaml")
    closed = config.read_text()
    config.write_text(closed.replace("require-auth: true", ""))
    member = start()
    config.write_text(closed)
    says("the running member counts, not its file", "no effect", setup("--admin=api"))
    check("so an old client keeps its access", writes("old", "k"))
    stop(member)
    os.chdir("..")


def way_back(member):
    says("the way back needs authentication", "auth enable", ctl("switch", "--back"), fails=True)
    setup("--client=cart", "--prefix=/c/")
    authorities = Path("m1/ca.crt")
    plain = authorities.read_text()
    authorities.write_text(" " + plain)
    says("and a CA file that etcd reads", "skips a block", ctl("switch", "--back"), fails=True)
    authorities.write_text(plain)
    says("then it works", "serve with etcd", ctl("switch", "--back"))
    check("etcd has the same grants", writes("cart", "/c/k") and not writes("cart", "/k"))
    says("etcd takes a grant", "/new/", setup("--client=new", "--prefix=/new/"))
    says("a revocation says that it has no effect", "still work", setup("--revoke=new"), fails=True)
    stop(member)
    member = start()
    says("the switch works too", "serve with Mainstay", ctl("switch"))
    check("Mainstay reads the list", not writes("new", "/new/k") and writes("cart", "/c/k"))
    return member


def disabled_under_etcd():
    os.mkdir("third")
    os.chdir("third")
    setup("m1=127.0.0.1")
    member = start()
    setup("--admin=api")
    says("a second way back", "serve with etcd", ctl("switch", "--back"))
    setup("m2=127.0.0.2")
    config = Path("m2/mainstay.yaml")
    config.write_text(config.read_text().replace("unanimous", "existing"))
    ctl("member", "add", "m2", "--learner", "--peer-urls=https://127.0.0.2:2380")
    learner = spawn("m2")
    check("a new member joins etcd", until(lambda: ", started, m2" in ctl("member", "list").stdout))
    ctl("auth", "disable")
    check("etcd does not go on without it", until(lambda: member.poll() and learner.poll(), 20))
    member = spawn()
    until(member.poll, 20)
    log = Path("m1.log").read_text()
    check("nor start again", "every client" in log and "running etcd" not in log)
    os.chdir("..")


def open_cluster():
    os.mkdir("open")
    os.chdir("open")
    first = setup("m1=127.0.0.1", "--require-auth=false", "--client=old")
    says("an open cluster is called so", "full access", first)
    # Release 0.5.0 has written no such field.
    record = Path("setup.json")
    record.write_text(record.read_text().replace('"is_born_closed": false,', ""))
    says("a repeated setup succeeds", "Wrote", setup("m1=127.0.0.1"))
    member = start()
    says("a grant says that it has no effect", "no effect", setup("--client=a", "--prefix=/a/"))
    check("the cluster stays open", writes("old", "k"))
    stop(member)
    os.chdir("..")


def files():
    def there(*flags):
        return setup("--dir=a $(b)", *flags)

    def contents():
        return {it: it.read_bytes() for it in Path("a $(b)").rglob("*") if it.is_file()}

    first = there("m1=192.0.2.1", "m2=192.0.2.2")
    says("a printed path is quoted", "a $(b)/root.env'", first)
    for config in Path("a $(b)").glob("*/mainstay.yaml"):
        config.write_text(config.read_text().replace("127.0.0.1:2381", "0.0.0.0:2381"))
    changed = there("m2=192.0.2.22", "m3=192.0.2.3")
    check("no edit is invented", changed.returncode == 0 and "Edit" not in changed.stdout)
    for name in "m2", "m3":
        text = Path(f"a $(b)/{name}/mainstay.yaml").read_text()
        check(f"{name} has the others' edit", "0.0.0.0:2381" in text)

    Path("by hand").mkdir()
    Path("by hand/settings.yaml").write_text("require-auth: false\n")
    opened = setup("--dir=by hand", "m1=192.0.2.1")
    says("a cluster that its settings open is called so", "full access", opened)

    before = contents()
    for flags, reason in {
        "--prefix=/a/": "exactly one",
        "--client=a --prefix=/a/ --client=b --prefix=/b/": "exactly one",
        "--client=a --prefix=": "is empty",
        "--client=root --prefix=/a/": "administrator",
        "--remove=m1,m2,m3 a=localhost b=127.0.0.1": "overlap",
        "--remove=m7": "no member",
        "--read-replica": "needs the members",
        "--days=800": "--renew",
    }.items():
        says(f"{flags} is an error", reason, there(*flags.split()), fails=True)
    settings = Path("a $(b)/settings.yaml")
    settings.write_text(settings.read_text() + "election-timeout: 100\n")
    says("so is a setting that stops the start", "election-timeout", there("--renew"), fails=True)
    settings.write_bytes(before[settings])
    check("an error writes nothing", contents() == before)
    check("a removal can be repeated", not any(there("--remove=m3").returncode for _ in range(2)))


files()
open_cluster()
opened_by_hand()
renewal()
stop(way_back(grants()))
disabled_under_etcd()
harness.end()
