apiVersion: v2
name: quarry
description: A store for KV caches and checkpoints, which clients read and write by RDMA
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.29.0-0"
