# The index of the scripts. Everyday commands are in scripts/, and long checks and measurements in
# scripts/long/. Each script also runs by itself, and its first lines explain its arguments.

set positional-arguments := true

_list:
    @just --list --unsorted

# Check the format, lints and API docs, and run all tests and more seeds
[group("every change")]
check *arguments:
    scripts/check "$@"

# Lint the shell scripts, Python scripts and workflows; --write formats them
[group("every change")]
style *arguments:
    scripts/style "$@"

# Run the manual's commands, and check its generated pages and links
[group("every change")]
docs-check *arguments:
    scripts/docs-check "$@"

# Test real servers with real clients, beside etcd
[group("every change")]
e2e *arguments:
    scripts/e2e "$@"

# Compare the output and exit codes of mainstayctl and etcdctl
[group("every change")]
compat *arguments:
    scripts/compat "$@"

# Simulate new seeds, for example with --seconds 600
[group("simulation")]
sim *arguments:
    scripts/sim "$@"

# Check that the tests kill the mutants
[group("simulation")]
mutation *arguments:
    scripts/long/mutation "$@"

# Test the simulator's timeline page in a headless browser
[group("simulation")]
timeline-check *arguments:
    scripts/long/timeline-check "$@"

# Run the long checks that have not passed on this code, and write the page of evidence
[group("long checks")]
evidence *arguments:
    scripts/evidence "$@"

# Inject faults into real clusters (needs root)
[group("long checks")]
jepsen *arguments:
    scripts/long/jepsen "$@"

# Make an operator's mistakes on Mainstay and on etcd, and compare the outcomes (needs root)
[group("long checks")]
operator *arguments:
    scripts/long/operator "$@"

# Check traces of the Raft core against the TLA+ spec of etcd's Raft library
[group("long checks")]
tla *arguments:
    scripts/long/tla "$@"

# Fuzz the decoders and the ports of a member
[group("long checks")]
fuzz *arguments:
    scripts/long/fuzz "$@"

# Migrate a cluster from etcd under load, and check the history
[group("long checks")]
replace-etcd *arguments:
    scripts/long/replace-etcd "$@"

# Upgrade the previous release under a real kube-apiserver, and roll back
[group("long checks")]
upgrade-check *arguments:
    scripts/long/upgrade-check "$@"

# Test kubeadm and the Helm chart with real kubelets (needs root)
[group("long checks")]
kubeadm-check *arguments:
    scripts/long/kubeadm-check "$@"

# Rewind generated bad days under real control planes, and check that no volume is erased
[group("long checks")]
bad-days *arguments:
    scripts/long/bad-days "$@"

# Check the streamed lists and the watches of Kubernetes 1.38's API server library
[group("long checks")]
apiserver-check *arguments:
    scripts/long/apiserver-check "$@"

# Run a kube-apiserver with 1,000 CRDs on a member of 256 MB (needs root)
[group("long checks")]
crd-check *arguments:
    scripts/long/crd-check "$@"

# List a few keys of a store that is larger than the memory (needs root)
[group("long checks")]
large-store *arguments:
    scripts/long/large-store "$@"

# Compile the programs with the oldest supported Rust
[group("long checks")]
oldest-rust:
    scripts/long/oldest-rust

# Run an ARM64 member under QEMU
[group("long checks")]
arm-check *arguments:
    scripts/long/arm-check "$@"

# Measure the speed of Mainstay and etcd alternately
[group("measurements")]
bench *arguments:
    scripts/bench "$@"

# Find the largest loads that a member carries in 128 MB and 512 MB (needs root)
[group("measurements")]
capacity *arguments:
    scripts/long/capacity "$@"

# Measure how much of the put rate the audit log costs
[group("measurements")]
audit-cost *arguments:
    scripts/long/audit-cost "$@"

# Measure a large deletion and paged lists during churn, beside etcd
[group("measurements")]
range-cost *arguments:
    scripts/long/range-cost "$@"

# Search generated workloads for those that cost more than on etcd
[group("measurements")]
workloads *arguments:
    scripts/long/workloads "$@"

# Run three members under a control plane for two hours, and plot their resources
[group("measurements")]
soak *arguments:
    scripts/long/soak "$@"

# Measure Mainstay and etcd behind an apiserver with 5,000 nodes and 150,000 pods
[group("measurements")]
kubernetes-scale *arguments:
    scripts/long/kubernetes-scale "$@"

# Measure the pause of a migration from etcd, and of the way back
[group("measurements")]
migration-pause *arguments:
    scripts/long/migration-pause "$@"

# Measure a rewind of 1,000 keys of a large store
[group("measurements")]
rewind-time *arguments:
    scripts/long/rewind-time "$@"

# Build the Debian package, the image and the tarball
[group("release")]
package *arguments:
    scripts/package "$@"

# Test the packages under systemd (needs root)
[group("release")]
package-check *arguments:
    scripts/long/package-check "$@"

# Start a Kubernetes control plane on Mainstay
[group("tools")]
kubernetes *arguments:
    scripts/kubernetes "$@"

# Generate the table of the fields of Kubernetes' objects
[group("tools")]
kubernetes-fields *arguments:
    src/kubernetes/generate_fields.py "$@"

# Build the etcd that the tests compare with, and print its folder
[group("tools")]
etcd *arguments:
    scripts/etcd "$@"
