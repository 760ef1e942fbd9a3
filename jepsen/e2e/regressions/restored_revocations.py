#!/usr/bin/env python3
"""Each way to restore yields exactly the backup's revocations, and those that it undoes are
reported. `certificate revoke` refuses what would keep no client out."""

import glob
import json
import os
import shutil
import subprocess

from harness import (
    Member,
    certs,
    check,
    ctl,
    dir,
    end,
    free_port,
    member_command,
    server,
    spawn,
    until,
)

script = os.path.realpath(os.path.join(os.path.dirname(__file__), "../../../scripts/etcd"))
os.chdir(dir)
utl = f"{server}utl"
certs()
for name in ("early", "late", "later", "honest"):
    certs(name, "--usage", "clientAuth")
port = free_port()
command = member_command(port, "https")
data = f"{dir}/{port}.etcd"
peer = command[command.index("--listen-peer-urls") + 1]
seat = ["--name=a", f"--initial-cluster=a={peer}", f"--initial-advertise-peer-urls={peer}"]
tls = ["--cert-file=server.crt", "--key-file=server.key", "--trusted-ca-file=ca.crt"]
archive = f"file://{dir}/archive"


def run(*words):
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def must(*words):
    done = run(*words)
    assert done.returncode == 0, f"{words}: {done.stdout}"
    return done.stdout


def client(name="client"):
    files = ["--cacert=ca.crt", f"--cert={name}.crt", f"--key={name}.key"]
    return [ctl, f"--endpoints=https://127.0.0.1:{port}", *files]


def start(*flags):
    # Without etcd on the PATH, the server imports a directory that etcdutl has restored.
    process = spawn(
        [*command, *tls, *flags],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={"PATH": ""},
    )
    assert until(lambda: run(*client(), "put", "k", "v").returncode == 0)
    # This works once the cluster has its format level.
    assert until(lambda: run(*client(), "certificate", "reinstate", "honest.crt").returncode == 0)
    return process


def stop(process):
    process.kill()
    process.wait()


def revoked():
    listing = json.loads(must(*client(), "certificate", "list", "-w", "json"))
    return {it["name"]: it["id"] for it in listing["revoked"]}


def reads(name):
    return run(*client(name), "--command-timeout=1s", "get", "k").returncode == 0


def reported():
    """Returns the commands with which the doctor repeats and dismisses lost revocations."""
    report = json.loads(run(*client(), "doctor", "--skip=consistency", "-w", "json").stdout)
    findings = [it for it in report["findings"] if "revocation" in it["problem"]]
    return [step["command"] for finding in findings for step in finding["steps"]]


def restore(file):
    return must(utl, "snapshot", "restore", file, *seat, f"--data-dir={data}", "--replace")


def refuses(what, reason, *words):
    done = run(*words)
    check(what, done.returncode != 0 and reason in done.stdout, done.stdout.strip())


def join_files(target, *names):
    with open(target, "w") as joined:
        for name in names:
            with open(name) as part:
                joined.write(part.read())
    return target


member = start()
must(*client(), "archive", "init", "--to", archive)
archiver = spawn([*client(), "archive", "run", "--to", archive], stderr=subprocess.DEVNULL)
assert until(lambda: glob.glob("archive/bases/*"))
must(*client(), "certificate", "revoke", "early.crt")
check("a revocation causes a base", until(lambda: len(glob.glob("archive/bases/*")) > 1))
status = [*client(), "archive", "status", "--from", archive]
check("then the archive is healthy", until(lambda: run(*status).returncode == 0))
stop(archiver)
must(*client(), "snapshot", "save", "backup.db")

print("-- what `certificate revoke` takes")
revoke = [*client(), "certificate", "revoke"]
must(
    *"openssl req -x509 -CA ca.crt -CAkey ca.key -key honest.key -subj /CN=intermediate".split(),
    *"-addext extendedKeyUsage=clientAuth -out intermediate.crt".split(),
)
refuses("an intermediate CA", "CA", *revoke, "intermediate.crt")
refuses("one beside a client", "CA", *revoke, join_files("mixed", "late.crt", "intermediate.crt"))
must(*revoke, join_files("bundle", "late.key", "late.crt", "ca.crt", "later.crt"))
ids = revoked()
check("each client of a bundle, but not its chain", ids.keys() == {"early", "late", "later"}, ids)
check("the archive's status notices", "revocations" in run(*status).stdout)
plain = [ctl, f"--endpoints={Member().url}", "certificate", "revoke", "late.crt"]
refuses("a member that asks for no certificate", "no effect", *plain)

print("-- a restore that undoes revocations")
stop(member)
output = restore("backup.db")
printed = {word for line in output.splitlines() if "revoke " in line for word in line.split()}
lost = {ids["late"], ids["later"]}
check("it prints the command", printed & set(ids.values()) == lost, output[-400:])
check("a repeated restore prints it too", ids["late"] in restore("backup.db"))
member = start()
check("the backup's revocation holds", not reads("early"))
check("and no other", revoked().keys() == {"early"} and reads("late"))
commands = reported()
check("the doctor reports them", commands and lost <= set(commands[0].split()), commands)
must(*revoke, ids["late"])
commands = reported()
check("until they are revoked", commands and ids["late"] not in commands[0], commands)
must(*client(), "certificate", "reinstate", ids["late"], ids["later"])
assert until(lambda: not os.path.exists(f"{data}/member/snap/lost-revocations"))
stop(member)
member = start()
check("or dismissed", not reported())
stop(member)
check("a restore that undoes none is silent", "revoke" not in restore("backup.db"))


def keeps_revocation(way, *flags):
    """Starts a member on the restored directory, and deletes that afterwards."""
    member = start(*flags)
    check(f"{way} keeps the revocation", revoked().keys() == {"early"} and not reads("early"))
    stop(member)
    shutil.rmtree(data)


print("-- the other ways")
stop(start())
must(utl, "snapshot", "export", "exported.db", f"--data-dir={data}")
shutil.rmtree(data)
keeps_revocation("an export with --from-snapshot", "--from-snapshot=exported.db")
keeps_revocation("--from-archive", f"--from-archive={archive}")
etcd = subprocess.check_output([script], text=True).strip() + "/etcd"
must(f"{etcd}utl", "snapshot", "status", "backup.db")
must(f"{etcd}utl", "snapshot", "restore", "backup.db", *seat, f"--data-dir={data}")
shutil.copytree(data, "for-etcd")
keeps_revocation("etcdutl")
spawn([etcd, *command[1:], *tls, "--data-dir=for-etcd"], stderr=subprocess.DEVNULL)
check("etcd serves the backup", until(lambda: reads("honest")))
refuses("no revocation while etcd serves", "no effect", *revoke, "late.crt")
end()
