advertise-client-urls: https://{ip}:2379
client-transport-security:
  cert-file: {pki}/server.pem
  client-cert-auth: true
  key-file: {pki}/server.key
  trusted-ca-file: {pki}/ca.pem
data-dir: {data}
election-timeout: 5000
feature-gates: InitialCorruptCheck=true
heartbeat-interval: 500
initial-advertise-peer-urls: https://{ip}:2380
initial-cluster: node2-05c4d9aa=https://{ip}:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://{ip}:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://{ip}:2380
log-outputs:
- stderr
logger: zap
name: node2-05c4d9aa
peer-transport-security:
  cert-file: {pki}/server.pem
  client-cert-auth: true
  key-file: {pki}/server.key
  trusted-ca-file: {pki}/ca.pem
snapshot-count: 10000
watch-progress-notify-interval: 5000000000
socket-options:
  reuse-address: true
  reuse-port: true
