# Values that turn on every option of the chart. The tests render and validate them.
image: { repository: "registry.example:5000/quarry", tag: 20270101, pullPolicy: IfNotPresent, pullSecrets: [registry] }
namespaces:
  kv: { copies: 1, quota: 1.5TiB }
  runs: { origin: "folder://runs", overwrite: true, upload-rate: 100MiB/s }
clientNamespaces: [engines, trainers]
meta:
  memory: 8Gi
  settings:
    raft: { snapshot_after_entries: 2000000 }
    repair: { rate: 1GiB/s, cache: false }
datanode:
  cpu: 8
  memory: 256GiB
  storage: { size: 2TiB, class: local-ssd }
  settings:
    cache: { memory_only: [private] }
  nodeSelector: { pool: memory }
  tolerations: [{ key: nvidia.com/gpu, operator: Exists }]
origin:
  env: { AWS_REGION: eu-west-1 }
  serviceAccount:
    create: true
    annotations: { eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/quarry" }
  podLabels: { azure.workload.identity/use: "true" }
  folderClaim: shared
diskTier: { enabled: true, size: 1.5TiB, class: local-ssd }
encryption: { enabled: true }
rdma: { enabled: true, rails: [10.1.0.0/16, "tcp:eth0"], hostSubnets: [10.0.0.0/16] }
gateway: { enabled: true }
podMonitor: { enabled: true, labels: { release: prometheus } }
