# The data nodes. A restarted pod loses its memory and recovers its durable values from the journal on its volume.
apiVersion: v1
kind: Service
metadata: { name: quarry-datanode, labels: { app.kubernetes.io/component: datanode } }
spec:
  clusterIP: None
  # Clients discover data nodes through the meta nodes and connect to each by name.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/component: datanode }
  ports:
    - { name: grpc, port: 7500, targetPort: grpc }
    - { name: admin, port: 7501, targetPort: admin }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: quarry-datanode }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/component: datanode } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: quarry-datanode }
spec:
  serviceName: quarry-datanode
  replicas: 3
  podManagementPolicy: Parallel
  # Updates restart one pod at a time, without a drain. To keep cache values that have one copy, use OnDelete and the
  # rolling restart of docs/operate/kubernetes.md.
  updateStrategy: { type: RollingUpdate }
  # The time for a restarted node to report its journal and regain its cache copies, at repair.rate (100 MiB/s per
  # shard). Raise it with the node's memory.
  minReadySeconds: 30
  selector: { matchLabels: { app.kubernetes.io/component: datanode } }
  template:
    metadata: { labels: { app.kubernetes.io/component: datanode } }
    spec:
      # SIGTERM stops the node within 10 s, plus cache.stop_timeout (15 s) with a disk tier. The rest is a margin.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app.kubernetes.io/component: datanode } }
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: { matchLabels: { app.kubernetes.io/component: datanode } }
      # The ordinal selects the node: quarry-datanode-0 is node 101. The Secret holds all pods' keys, and the node
      # receives only its own.
      initContainers:
        - name: identity
          image: quarry
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          command: [/bin/bash, -euc]
          args:
            - |
              node=$(( ${POD_NAME##*-} + 101 ))
              umask 077
              for file in node.key tls.pem; do
                cat "/etc/quarry/keys/data-$node.$file" > "/run/quarry/$file"
              done
          volumeMounts:
            - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
            - { name: run, mountPath: /run/quarry }
          resources: { requests: { cpu: 10m, memory: 16Mi }, limits: { memory: 64Mi } }
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
      containers:
        - name: quarry
          image: quarry
          args: [datanode, --config, /etc/quarry/config/config.toml]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # The address must be valid for every caller, like those in the bootstrap plan.
            - { name: QUARRY_NODE__ADVERTISE, value: "$(POD_NAME).quarry-datanode.$(POD_NAMESPACE).svc:7500" }
            # Clients reach the node's memory at its bind address.
            - { name: QUARRY_FABRIC__BIND, value: "$(POD_IP)" }
            # The failure domains over which copies are spread. Kubernetes 1.35 and later copy a machine's zone to its
            # pods. Without that label, the zone is empty and copies are spread over hosts.
            - { name: QUARRY_LABELS__HOST, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - name: QUARRY_LABELS__ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
          # The AWS_* or AZURE_* variables for origins. A change needs a pod restart.
          envFrom:
            - secretRef: { name: quarry-origin, optional: true }
          ports:
            - { name: grpc, containerPort: 7500 }
            - { name: admin, containerPort: 7501 }
          # /livez succeeds during recovery, so a slow start is not killed. /readyz succeeds once the node serves.
          startupProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 2, failureThreshold: 150 }
          livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
          readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 3, timeoutSeconds: 3, failureThreshold: 2 }
          volumeMounts:
            - { name: config, mountPath: /etc/quarry/config, readOnly: true }
            - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
            - { name: run, mountPath: /run/quarry, readOnly: true }
            - { name: data, mountPath: /var/lib/quarry }
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext: *locked
      volumes:
        - { name: config, configMap: { name: quarry-datanode-config } }
        - { name: cluster, configMap: { name: quarry-cluster } }
        - { name: keys, secret: { secretName: quarry-datanode-keys, defaultMode: 0440 } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
  # The claims outlive their pods. Each must be larger than journal.size plus origin.cache in datanode.toml.
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOncePod]
        resources: { requests: { storage: 20Gi } }
