# The guide is docs/operate/kubernetes.md. `quarry cluster files --kubernetes` makes the Secrets, and a file of values
# with the numbers of nodes and shards and the Kubernetes namespaces. Sizes are written like 512MiB, 16Gi or 1.5TiB.

image:
  repository: localhost/quarry
  # By default, the chart's release.
  tag: ""
  # By default, Kubernetes pulls an image that the machine lacks, and the tag "latest" at every start.
  pullPolicy: ""
  # The names of the Secrets for a private registry.
  pullSecrets: []

# Lets all pods share one small machine. Such a cluster does not survive the loss of that machine.
trial: false

# The number of the pods' user and group. On OpenShift, which chooses them itself, set this to "assigned".
# Choose it when you install, because the files in the claims keep their owner.
user: 7400

# Listens on [::] instead of 0.0.0.0. Set it if a pod's first or only address is IPv6.
ipv6: false

# Quarry's namespaces, each with options of `quarry namespace create`, such as
#   runs: { origin: "s3://my-bucket/runs", upload-rate: 100MiB/s }
# The chart creates the missing ones, and never changes or deletes one. `kv: null` leaves out the default.
namespaces:
  kv: { copies: 1 }

# The Kubernetes namespace that the Secrets were made for. If it is set, the chart refuses any other.
clusterNamespace: ""

# The other Kubernetes namespaces whose pods may connect. Such a pod needs the label quarry.io/client: "true".
clientNamespaces: []

meta:
  replicas: 3
  # Must match the bootstrap plan.
  shards: 1
  image:
    # Replaces image.tag during an upgrade, in which the meta nodes go first.
    tag: ""
  cpu: 500m
  # The container's memory, from which the metadata budget follows.
  memory: 2GiB
  storage: { size: 20GiB, class: "" }
  # Further settings of docs/reference/configuration.md, such as repair: { rate: 1GiB/s }
  settings: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # Further arguments of the container, volumes of the pod, and their mounts, each as Kubernetes writes them.
  extraArgs: []
  extraVolumes: []
  extraVolumeMounts: []

datanode:
  replicas: 3
  cpu: "1"
  # The memory for values on each node, up to 4TiB. It is rounded down to a multiple of 64 MiB.
  # An installed size cannot change. To grow, list further sizes after it, such as [1GiB, 15GiB].
  memory: 1GiB
  # What the container gets beyond that. By default 1 GiB, and another for every 64 GiB of values.
  memoryMargin: ""
  # The journal takes 80% of this claim, and the cache of origins 5%.
  storage: { size: 20GiB, class: "" }
  # How long a stopping node may move its cache values to the others. The pod's grace period is a minute longer.
  drainSeconds: 240
  # How long a node serves before its pod is ready. In this pause between two restarts or evictions, repair replaces
  # the copies that were not moved.
  minReadySeconds: 30
  settings: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  extraArgs: []
  # For a store with a private CA, set origin.env.AWS_CA_BUNDLE to /etc/ca/ca.crt, and mount that file:
  #   extraVolumes: [{ name: ca, configMap: { name: store-ca } }]
  #   extraVolumeMounts: [{ name: ca, mountPath: /etc/ca }]
  extraVolumes: []
  extraVolumeMounts: []

# The access mode of all claims. Use ReadWriteOnce if your storage driver lacks this one.
accessMode: ReadWriteOncePod

# How the data nodes reach S3, Azure or a shared folder.
origin:
  # An optional Secret with AWS_* or AZURE_* variables.
  secret: quarry-origin
  # Variables that are not secret, such as AWS_REGION: eu-west-1
  env: {}
  serviceAccount:
    create: false
    # An existing account, or the name of the new one, which is quarry-datanode by default.
    name: ""
    annotations: {}
  # Labels of the data nodes' pods, such as azure.workload.identity/use: "true"
  podLabels: {}
  # An existing ReadWriteMany claim, as the root of folder:// origins.
  folderClaim: ""
  # The group of that claim's top folder, which becomes the data nodes' fsGroup. Unless that folder has this group and
  # the mode g+rwxs, Kubernetes may change the group and mode of every file in the claim. 0 stands for the pods' own group.
  folderGroup: 0

# A second claim for each data node, a tenth larger than the tier. Name a class of local SSDs.
diskTier:
  enabled: false
  size: 10GiB
  class: ""

encryption:
  enabled: false
  # The Secret with master.key.
  secret: quarry-master-key

# InfiniBand or RoCE, through the host's network. This is untested on real hardware.
rdma:
  enabled: false
  # The NICs' subnets or interfaces, such as [10.1.0.0/16].
  rails: []
  # The machines' own subnets, which the meta nodes admit, such as [10.0.0.0/16].
  hostSubnets: []
  # The name under which your device plugin offers the NICs.
  resource: rdma/hca

# Lets engines reach the data node on their machine through shared memory. It trusts them with that node's memory.
# The socket is in the machines' folder /run/quarry-local/NAMESPACE, which a container that runs as root hands to the node.
localPath:
  enabled: false

# S3 gateways, behind the Service quarry-gateway.
gateway:
  enabled: false
  replicas: 2
  cpu: "1"
  memory: 3GiB
  # The Secret with client.pem and access-keys.toml.
  secret: quarry-gateway
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # For HTTPS, with the certificate in the Secret gateway-tls:
  #   extraArgs: [--tls-certificate=/etc/tls/tls.crt, --tls-key=/etc/tls/tls.key]
  #   extraVolumes: [{ name: tls, secret: { secretName: gateway-tls, defaultMode: 0440 } }]
  #   extraVolumeMounts: [{ name: tls, mountPath: /etc/tls }]
  extraArgs: []
  extraVolumes: []
  extraVolumeMounts: []

# A pod in which to run raft-admin and quarry. Anyone who may exec into it is an administrator.
admin:
  enabled: true
  memory: 2GiB
  # The following also apply to the bootstrap Job.
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

# For the Prometheus Operator. Prometheus's pods need the label quarry.io/monitoring: "true".
podMonitor:
  enabled: false
  # The labels by which your Prometheus selects monitors.
  labels: {}
  interval: 15s
