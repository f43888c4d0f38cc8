apiVersion: v2
name: pontoon
description: A replicated key-value store that implements the etcd v3 API
type: application
version: 0.7.0
appVersion: 0.7.0
# Since 1.27, a StatefulSet recreates the deleted volume claim of a pending pod.
kubeVersion: ">=1.27.0-0"
keywords: [etcd, key-value, raft]
annotations:
  licenses: MIT OR Apache-2.0
