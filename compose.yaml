# Three members for development, without TLS. Start them with `docker compose up --wait`.
# They serve this machine on the ports 2379, 22379 and 32379, and other containers on m1:2379.
name: mainstay

x-member: &member
  build: .
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  restart: unless-stopped
  environment:
    ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  healthcheck:
    test: [CMD, mainstayctl, endpoint, health]
    interval: 5s
    start_period: 1m

services:
  m1:
    <<: *member
    command: mainstay --name=m1 --advertise-client-urls=http://m1:2379
      --initial-advertise-peer-urls=http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/etcd"]
  m2:
    <<: *member
    command: mainstay --name=m2 --advertise-client-urls=http://m2:2379
      --initial-advertise-peer-urls=http://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/etcd"]
  m3:
    <<: *member
    command: mainstay --name=m3 --advertise-client-urls=http://m3:2379
      --initial-advertise-peer-urls=http://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/etcd"]

volumes: {m1: {}, m2: {}, m3: {}}
