"""Describes the code that is linked into the programs. Run it in the root of the repository.

Use: sbom.py sbom VERSION ARTIFACT   prints an SBOM in CycloneDX 1.5
     sbom.py licenses                prints the license texts of the crates

The crates come from `cargo tree`, because Cargo.lock also lists the crates for tests, macros and
other platforms.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import time
import tomllib
import uuid
from pathlib import Path
from urllib.parse import quote

PROGRAMS = {"mainstay", "mainstayctl", "mainstayutl"}
# These crates contain a C library, whose name and license cargo does not know.
BUNDLED = {
    "lmdb-master-sys": ("lmdb", "OLDAP-2.8"),
    "libmimalloc-sys": ("mimalloc", "MIT"),
    "aws-lc-sys": ("aws-lc", "ISC AND Apache-2.0"),
}


def sbom(version, artifact):
    artifact = Path(artifact)
    digest = hashlib.sha256(artifact.read_bytes()).hexdigest()
    crates, edges = linked_crates()
    locked = tomllib.loads(Path("Cargo.lock").read_text())["package"]
    checksums = {purl(crate): crate.get("checksum") for crate in locked}
    standard = library("rust-std", "MIT OR Apache-2.0") | {
        "bom-ref": "rust-std",
        "version": rustc("release"),
    }
    edges["artifact"] = [purl(crate) for crate in roots()] + ["rust-std"]
    print(
        json.dumps(
            {
                "bomFormat": "CycloneDX",
                "specVersion": "1.5",
                "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, digest).urn,
                "version": 1,
                "metadata": {
                    "timestamp": time.strftime(
                        "%FT%TZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))
                    ),
                    "component": {
                        "type": "container"
                        if artifact.name.endswith(".image.tar")
                        else "application",
                        "bom-ref": "artifact",
                        "name": artifact.name,
                        "version": version,
                        "hashes": [{"alg": "SHA-256", "content": digest}],
                    },
                },
                "components": [crate_component(crate, checksums[purl(crate)]) for crate in crates]
                + [standard],
                "dependencies": [
                    {"ref": ref, "dependsOn": sorted(used)} for ref, used in sorted(edges.items())
                ],
            },
            indent=1,
        )
    )


def licenses():
    crates = [crate for crate in linked_crates()[0] if crate["source"]]
    users = {}
    print(
        "Mainstay contains Rust's standard library (MIT OR Apache-2.0) and these crates. Their license files follow.\n"
    )
    for crate in crates:
        print(f"{crate['name']} {crate['version']}: {crate['license']}")
        for file in sorted(Path(crate["manifest_path"]).parent.rglob("*")):
            if (
                re.match("LICEN[CS]E|COPYING|COPYRIGHT|NOTICE", file.name.upper())
                and file.is_file()
            ):
                users.setdefault(file.read_text("utf-8", "replace").strip(), set()).add(
                    crate["name"]
                )
    for text, names in users.items():
        print(f"\n======== {', '.join(sorted(names))}\n\n{text}")


def roots():
    """Returns cargo's metadata of the packages that contain the programs."""
    members = json.loads(run("cargo", "metadata", "--quiet", "--format-version=1", "--no-deps"))[
        "packages"
    ]
    return [
        crate
        for crate in members
        if any(
            target["name"] in PROGRAMS and target["kind"] == ["bin"] for target in crate["targets"]
        )
    ]


def package_flags():
    return [f"-p{crate['name']}" for crate in roots()]


def linked_crates():
    """Returns cargo's metadata of each crate, and the dependencies by package URL."""
    tree = run(
        "cargo",
        "tree",
        "--quiet",
        "--edges=normal,no-proc-macro",
        "--prefix=depth",
        *package_flags(),
    )
    edges, parents = {}, []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        ref = purl({"name": name, "version": version})
        edges.setdefault(ref, set())
        del parents[int(depth) :]
        if parents:
            edges[parents[-1]].add(ref)
        parents.append(ref)
    target = os.environ.get("CARGO_BUILD_TARGET") or rustc("host")
    metadata = json.loads(
        run("cargo", "metadata", "--quiet", "--format-version=1", "--filter-platform", target)
    )
    known = {purl(crate): crate for crate in metadata["packages"]}
    return [known[ref] for ref in sorted(edges)], edges


def crate_component(crate, checksum):
    # Old crates write a slash instead of OR.
    component = library(
        crate["name"], re.sub(" */ *", " OR ", crate["license"] or "LicenseRef-see-crate")
    )
    component |= {"version": crate["version"], "bom-ref": purl(crate), "purl": purl(crate)}
    if checksum:
        component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    if crate["name"] in BUNDLED:
        component["components"] = [library(*BUNDLED[crate["name"]])]
    return component


def library(name, expression):
    return {"type": "library", "name": name, "licenses": [{"expression": expression}]}


def purl(crate):
    return f"pkg:cargo/{crate['name']}@{quote(crate['version'])}"


def rustc(field):
    return re.search(f"^{field}: (.*)", run("rustc", "-vV"), re.MULTILINE)[1]


def run(*command):
    return subprocess.check_output(command, encoding="utf-8")


{"sbom": sbom, "licenses": licenses}[sys.argv[1]](*sys.argv[2:])
