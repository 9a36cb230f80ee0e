# Values that turn on every option of the chart, except localPath, which excludes rdma.
# The tests render and validate them.
image: { repository: "registry.example:5000/quarry", tag: 20270101, pullPolicy: IfNotPresent, pullSecrets: [registry] }
user: assigned
ipv6: true
namespaces:
  kv: { copies: 1, quota: 1.5TiB }
  runs: { origin: "folder://runs", overwrite: true, upload-rate: 100MiB/s }
clientNamespaces: [engines, trainers]
meta:
  memory: 8Gi
  settings:
    raft: { snapshot_after_entries: 2000000 }
    repair: { rate: 1GiB/s, cache: false }
  priorityClassName: storage
  podAnnotations: { cluster-autoscaler.kubernetes.io/safe-to-evict: "false" }
  extraArgs: [--set=repair.rate=2GiB/s]
  extraVolumes: [{ name: scratch, emptyDir: {} }]
  extraVolumeMounts: [{ name: scratch, mountPath: /tmp }]
datanode:
  cpu: 8
  memory: 256GiB
  storage: { size: 2TiB, class: local-ssd }
  settings:
    cache: { memory_only: [private] }
  nodeSelector: { pool: memory }
  tolerations: [{ key: nvidia.com/gpu, operator: Exists }]
  extraVolumes: [{ name: ca, configMap: { name: store-ca } }]
  extraVolumeMounts: [{ name: ca, mountPath: /etc/ca }]
origin:
  env: { AWS_REGION: eu-west-1, AWS_CA_BUNDLE: /etc/ca/ca.crt }
  serviceAccount:
    create: true
    annotations: { eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/quarry" }
  podLabels: { azure.workload.identity/use: "true" }
  folderClaim: shared
  folderGroup: 1000650000
diskTier: { enabled: true, size: 1.5TiB, class: local-ssd }
encryption: { enabled: true }
rdma: { enabled: true, rails: [10.1.0.0/16, "tcp:eth0"], hostSubnets: [10.0.0.0/16] }
gateway:
  enabled: true
  podAnnotations: { example.com/team: storage }
  extraArgs: [--tls-certificate=/etc/tls/tls.crt, --tls-key=/etc/tls/tls.key]
  extraVolumes: [{ name: tls, secret: { secretName: gateway-tls, defaultMode: 0440 } }]
  extraVolumeMounts: [{ name: tls, mountPath: /etc/tls }]
admin: { priorityClassName: storage, podAnnotations: { sidecar.istio.io/inject: "false" } }
podMonitor: { enabled: true, labels: { release: prometheus } }
