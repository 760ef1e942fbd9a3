advertise-client-urls: https://{ip}:2379
client-transport-security:
  cert-file: {pki}/server.pem
  client-cert-auth: true
  key-file: {pki}/server.key
  trusted-ca-file: {pki}/ca.pem
data-dir: {data}
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://{ip}:2380
initial-cluster: node1-7e8b3f21=https://{ip}:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://{ip}:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://{ip}:2380
log-outputs:
- stderr
logger: zap
name: node1-7e8b3f21
peer-transport-security:
  cert-file: {pki}/server.pem
  client-cert-auth: true
  key-file: {pki}/server.key
  trusted-ca-file: {pki}/ca.pem
snapshot-count: 10000
socket-options:
  reuse-address: true
  reuse-port: true
