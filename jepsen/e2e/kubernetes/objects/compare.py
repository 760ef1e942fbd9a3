"""Compares the output of `get --decode -w json` with the objects that the API server returns.
Prints the encodings, or the differences."""

import json
import sys

from apiserver import call, must


def pruned(value):
    """Drops empty fields, which Go writes to JSON but protobuf can't distinguish from missing
    ones."""
    if isinstance(value, dict):
        return {
            name: it
            for name, it in (
                (name, it if name == "fieldsV1" else pruned(it)) for name, it in value.items()
            )
            if it not in (None, {}, [])
        }
    return [pruned(it) for it in value] if isinstance(value, list) else value


plurals, encodings, compared = {}, set(), 0
for entry in json.load(sys.stdin):
    encodings.add(entry["encoding"])
    ours = entry["object"]
    # The API does not serve allocations.
    if not ours or ours["kind"] == "RangeAllocation":
        continue
    version, metadata = ours["apiVersion"], ours["metadata"]
    base = f"/apis/{version}" if "/" in version else "/api/v1"
    if version not in plurals:
        status, found = call("GET", base)
        plurals[version] = (
            {it["kind"]: it["name"] for it in found["resources"] if "/" not in it["name"]}
            if status == 200
            else None
        )
    if not plurals[version]:
        continue
    home = f"/namespaces/{metadata['namespace']}" if "namespace" in metadata else ""
    theirs = must("GET", f"{base}{home}/{plurals[version][ours['kind']]}/{metadata['name']}")
    if theirs["metadata"].pop("resourceVersion") == str(entry["mod_revision"]):
        compared += 1
        # The API server adds these two when it reads a StatefulSet.
        for claim in theirs.get("spec", {}).get("volumeClaimTemplates", []):
            del claim["apiVersion"], claim["kind"]
        if pruned(ours) != pruned(theirs):
            sys.exit(
                f"ours:   {json.dumps(pruned(ours), sort_keys=True)}\ntheirs: {json.dumps(pruned(theirs), sort_keys=True)}"
            )
print(*sorted(encodings) if compared > 300 else [f"only {compared} objects were compared"])
