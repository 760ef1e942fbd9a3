#!/usr/bin/env python3
"""The chart opens no cluster by default, and takes each name in its values as text."""

import json
import shutil
import subprocess
from pathlib import Path

import harness
from harness import check

CHART = Path(__file__).parents[3] / "scripts/chart"


def render(*flags):
    command = ["helm", "template", "a", CHART, *flags]
    return subprocess.run(command, capture_output=True, text=True)


if not shutil.which("helm"):
    harness.skip("the chart's values", "helm is not on PATH")
    harness.end()

for values in "members=1", "tls.clients={root}", "tls.source=cert-manager":
    check(f"{values} admits only root, and needs no choice", not render("--set", values).stderr)
for values in [
    "tls.clients={shop}",
    "tls.clients={shop},auth.enabled=null",
    "tls.gatewayClients={proxy}",
    "tls.plainClients=true",
    "tls.source=secrets",
    "tls.secrets.server=own",
    "tls.source=cert-manager,tls.issuer.name=own",
]:
    error = render("--set", values).stderr
    check(f"{values} needs a choice", "auth.enabled=true" in error and "enabled=false" in error)
    chosen = render("--set", f"{values},auth.enabled=false")
    check("false is one", chosen.returncode == 0 and "- --require-auth" not in chosen.stdout)
chosen = render("--set", "tls.clients={shop},auth.enabled=true")
check("true is the other", "- --require-auth" in chosen.stdout)

name = 'a"}]\n---\nkind: Injected'
values = {
    "archive": {"url": 's3://a", "--b', "secret": name, "expireSecret": name},
    "restore": {"url": "s3://b", "secret": name},
    "backup": {"claim": name},
    "storage": {"className": name},
    "tls": {"plainClients": True},
    "auth": {"enabled": True, "users": {"root": {"passwordSecret": name}}},
}
done = render("--set-json", json.dumps(values))
lines = [it.strip() for it in done.stdout.splitlines()]
check("no name adds an object", lines and "kind: Injected" not in lines, done.stderr)
check("no URL adds a flag", done.stdout.count(r's3://a\", \"--b"') == 2)
check("a namespace is only a name", render("--namespace=a, b: c").returncode)
harness.end()
