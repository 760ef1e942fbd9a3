apiVersion: v2
name: mainstay
description: A consistent key-value store that replaces etcd
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">= 1.27.0-0"
