"""Tests gRPC's C core under failover.sh, through grpcio and python-etcd3. The channel is set up
like that of the C++ client etcd-cpp-apiv3: one target that lists all members, and round robin.
"""

import os
import queue

import etcd3
import grpc
import scenario


class Client(scenario.Client):
    FAILURES = (grpc.RpcError, etcd3.exceptions.Etcd3Exception)

    def __init__(self, password):
        addresses = ",".join(scenario.ADDRESSES)
        # python-etcd3 joins the host and the port to the target `ipv4:A,B,C`.
        host, port = f"ipv4:{addresses}".rsplit(":", 1)
        self.etcd = etcd3.client(
            host,
            port,
            ca_cert=os.environ["CA"],
            cert_cert=os.environ["CERT"],
            cert_key=os.environ["KEY"],
            user=os.environ["APP_USER"],
            password=password,
            timeout=5,
            grpc_options=[
                ("grpc.lb_policy_name", "round_robin"),
                # No certificate matches a list of addresses, so TLS needs another name.
                ("grpc.ssl_target_name_override", "localhost"),
                # That name would also replace the list in `:authority`. We put the list back,
                # because it is what the C core sends without TLS, and it is no valid authority.
                ("grpc.default_authority", addresses),
            ],
        )

    def put(self, key, value, lease=None):
        self.etcd.put(key, value, lease)

    def grant(self, ttl):
        return self.etcd.lease(ttl)

    def renew(self, lease):
        return lease.refresh()[0].TTL

    def revoke(self, lease):
        lease.revoke()

    def versions(self):
        kvs = self.etcd.get_prefix_response(scenario.PREFIX).kvs
        return {kv.key.decode(): kv.version for kv in kvs}

    def watch(self, revision):
        responses = queue.Queue()
        self.etcd.add_watch_prefix_callback(scenario.PREFIX, responses.put, start_revision=revision)
        while True:
            response = responses.get()
            if isinstance(response, Exception):
                raise response
            events = [convert(event) for event in response.events]
            yield scenario.Response(events, response.header.revision)


def convert(event):
    return scenario.Event(
        key=event.key.decode(),
        value=event.value.decode(),
        revision=event.mod_revision,
        version=event.version,
        is_delete=isinstance(event, etcd3.events.DeleteEvent),
    )


if __name__ == "__main__":
    scenario.run(Client)
