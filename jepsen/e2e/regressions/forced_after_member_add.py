#!/usr/bin/env python3
"""--force-new-cluster undoes a `member add` that has reached the log, but not yet the store."""

from harness import Member, check, dir, end

flags = f"--data-dir={dir}/data", "--backend-batch-interval=1m"
member = Member(*flags)
member.post("cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]})
member.process.kill()
member.process.wait()
members = Member(*flags, "--force-new-cluster").post("cluster/member/list", {})["members"]
check("the member is alone again", len(members) == 1)
end()
