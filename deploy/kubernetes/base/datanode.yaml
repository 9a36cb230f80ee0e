# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: quarry-datanode }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
---
# The data nodes. A restarted pod loses its memory and recovers its durable values from the journal on its volume.
apiVersion: v1
kind: Service
metadata:
  name: quarry-datanode
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
spec:
  clusterIP: None
  # Clients discover data nodes through the meta nodes and connect to each by name, also while its pod terminates.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
  ports:
    - { name: grpc, port: 7500, targetPort: grpc }
    - { name: admin, port: 7501, targetPort: admin }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quarry-datanode
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
spec:
  serviceName: quarry-datanode
  replicas: 3
  podManagementPolicy: Parallel
  # A rolling update restarts one pod at a time. It ignores unready pods with lower numbers, so begin it with none.
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
  template:
    metadata:
      labels:
        app.kubernetes.io/component: datanode
        app.kubernetes.io/name: quarry
        app.kubernetes.io/part-of: quarry
    spec:
      # SIGTERM stops the node within cache.drain_timeout plus 10 s. The rest is a margin.
      terminationGracePeriodSeconds: 300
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
              labelSelector:
                matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
      initContainers:
        # Links to the keys of this pod's node. Through a link, the running node sees renewed credentials.
        - name: identity
          image: quarry
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          command: [/bin/bash, -euc]
          args:
            - |
              keys=/etc/quarry/keys
              node=
              if [ -e "$keys/$POD_NAME" ]; then
                node=$(< "$keys/$POD_NAME")
              elif [ ! -e "$keys/${POD_NAME%-*}-0" ]; then
                # This Secret maps no pod to a node, so the ordinal selects it.
                node=data-$(( ${POD_NAME##*-} + 101 ))
              fi
              for file in node.key tls.pem; do
                if [ ! -e "$keys/$node.$file" ]; then
                  echo "no keys for $POD_NAME: run quarry cluster files --kubernetes --data-nodes N, and apply its Secrets" >&2
                  exit 1
                fi
                ln -sf "$keys/$node.$file" "/run/quarry/$file"
              done
              echo "$POD_NAME is $node"
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
            - { name: run, mountPath: /run/quarry }
          resources: { requests: { cpu: 10m, memory: 16Mi }, limits: { memory: 64Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      containers:
        - name: quarry
          image: quarry
          args:
            - datanode
            - --config
            - /etc/quarry/config/config.toml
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
            - secretRef: { name: "quarry-origin", optional: true }
          ports:
            - { name: grpc, containerPort: 7500 }
            - { name: admin, containerPort: 7501 }
          # /livez succeeds during recovery, so a slow start is not killed. /readyz succeeds once the node serves.
          startupProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 2, failureThreshold: 150 }
          livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
          # The pod is ready once its node has served for successThreshold seconds. Updates and evictions thus leave time for the
          # node to report its journal, and for repair to replace the copies that were not moved. Clients do not wait for this.
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 6
            successThreshold: 31
          volumeMounts:
            - { name: config, mountPath: /etc/quarry/config, readOnly: true }
            - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
            - { name: run, mountPath: /run/quarry, readOnly: true }
            - { name: data, mountPath: /var/lib/quarry }
            - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - { name: config, configMap: { name: quarry-datanode-config } }
        - { name: cluster, configMap: { name: quarry-cluster } }
        - { name: keys, secret: { secretName: quarry-datanode-keys, defaultMode: 0440 } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
  # The claims outlive their pods. Each must be larger than journal.size plus origin.cache.
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOncePod]
        resources: { requests: { storage: 20Gi } }
