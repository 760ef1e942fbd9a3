# The configuration for `kubeadm init` on the first machine of scripts/long/kubeadm-check, which
# fills in the words between @.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.78.0.1}
nodeRegistration: {ignorePreflightErrors: [all], taints: []}
skipPhases: [addon]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: "@VERSION@"
controlPlaneEndpoint: 10.78.0.1:6443
imageRepository: localhost/k8s
dns: {disabled: true}
proxy: {disabled: true}
etcd:
  local:
    imageRepository: "@REPOSITORY@"
    imageTag: "@TAG@"
---
# The machines have no cgroup controllers, and may not change the kernel.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
failSwapOn: false
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
clusterDNS: [10.244.1.1]
