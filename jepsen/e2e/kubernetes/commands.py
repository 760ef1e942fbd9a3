"""Runs commands as a user would, and finds the ones that mainstayctl prints as its advice."""

import dataclasses
import itertools
import json
import re
import subprocess

from apiserver import must
from harness import until

OLD_POLICY = "mainstay/reclaim-policy"
VOLUMES = "/api/v1/persistentvolumes"


class Stuck(Exception):
    """The test cannot continue. This is no OSError, because `until` would swallow that."""


@dataclasses.dataclass
class Result:
    line: str
    code: int
    output: str

    def __str__(self):
        return f"$ {self.line}\n{self.output}exit {self.code}"

    def undo(self):
        found = re.search(r"To undo this rewind, run:\n *(.+)", self.output)
        if not found:
            raise Stuck(f"there is no undo command:\n{self}")
        return found[1]

    def kubectl_lines(self):
        return re.findall(r"^ +(kubectl .+)", self.output, re.M)

    def deletions(self, with_data=False):
        """Returns the `kubectl delete` lines. Those of claims and namespaces need `with_data`."""
        # The advice for a volume may delete a claim too.
        text = re.sub(r"^The volume .*\n(\S.*\n)*( .*\n)+", "", self.output, flags=re.M)
        if not with_data:
            text = text.partition("can erase data")[0]
        return re.findall(r"^ +(kubectl delete .+)", text, re.M)

    def rebindings(self):
        """Returns the shell lines that bind a volume again, by the name of the volume."""
        found = {}
        for paragraph in re.split(r"^The volume ", self.output, flags=re.M)[1:]:
            name, rest = paragraph.split(" ", 1)
            lines = itertools.dropwhile(lambda it: not it.startswith(" "), rest.splitlines())
            indented = map(str.strip, itertools.takewhile(lambda it: it.startswith(" "), lines))
            found[name] = [it for it in indented if it.startswith(("kubectl ", "echo "))]
        return found


def run(line, text="", directory=None):
    """Runs a shell line with `text` as its input."""
    try:
        done = subprocess.run(
            ["sh", "-c", line],
            input=text,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=directory,
            timeout=240,
        )
    except subprocess.TimeoutExpired as error:
        raise Stuck(f"{error}:\n{(error.output or b'').decode()}") from None
    return Result(line, done.returncode, done.stdout)


def succeed(line, text=""):
    """Returns the output of a shell line, or raises OSError if it fails."""
    result = run(line, text)
    if result.code != 0:
        raise OSError(str(result))
    return result.output


def wait(what, condition, seconds=90):
    """Returns the first true result of `condition`, or raises Stuck."""
    result = until(condition, seconds, pause=0.5)
    if not result:
        raise Stuck(f"waited {seconds} s in vain until {what}")
    return result


def revision():
    return json.loads(succeed("mainstayctl get a -w json"))["header"]["revision"]


@dataclasses.dataclass(frozen=True)
class Volume:
    uid: str
    phase: str
    policy: str
    # The annotation that a protected volume has, or None.
    old_policy: str | None
    # As NAMESPACE/NAME, or None.
    claim: str | None

    @classmethod
    def of(cls, item):
        reference = item["spec"].get("claimRef")
        return cls(
            uid=item["metadata"]["uid"],
            phase=item["status"].get("phase"),
            policy=item["spec"]["persistentVolumeReclaimPolicy"],
            old_policy=item["metadata"].get("annotations", {}).get(OLD_POLICY),
            claim=reference and f"{reference['namespace']}/{reference['name']}",
        )


def volumes():
    return {it["metadata"]["name"]: Volume.of(it) for it in must("GET", VOLUMES)["items"]}


def bindings():
    """Returns the volume's name for each claim (NAMESPACE/NAME). It is None unless the claim and
    the volume agree that they are bound to each other, and neither is terminating."""

    def is_bound(item):
        return item["status"].get("phase") == "Bound" and not is_terminating(item)

    by_claim_uid = {
        it["spec"]["claimRef"].get("uid"): it["metadata"]["name"]
        for it in must("GET", VOLUMES)["items"]
        if is_bound(it) and "claimRef" in it["spec"]
    }
    found = {}
    for claim in must("GET", "/api/v1/persistentvolumeclaims")["items"]:
        metadata = claim["metadata"]
        volume = by_claim_uid.get(metadata["uid"])
        agrees = is_bound(claim) and claim["spec"].get("volumeName") == volume
        found[f"{metadata['namespace']}/{metadata['name']}"] = volume if agrees else None
    return found


def is_terminating(item):
    return "deletionTimestamp" in item["metadata"]
