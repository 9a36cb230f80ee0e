# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: quarry-meta }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
---
# The meta nodes, with one disk each.
apiVersion: v1
kind: Service
metadata:
  name: quarry-meta
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
spec:
  clusterIP: None
  # Before the bootstrap and after a full outage, the pods must resolve each other to become ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
  ports:
    - { name: grpc, port: 7400, targetPort: grpc }
    - { name: admin, port: 7401, targetPort: admin }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quarry-meta
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
spec:
  serviceName: quarry-meta
  replicas: 3
  podManagementPolicy: Parallel
  # A rolling update restarts one pod at a time. It ignores unready pods with lower numbers, so begin it with none.
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
    spec:
      # SIGTERM drains within 10 s, so no preStop hook is needed. The rest is a margin for busy machines.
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
              labelSelector:
                matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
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
                node=meta-$(( ${POD_NAME##*-} + 1 ))
              fi
              for file in node.key tls.pem; do
                if [ ! -e "$keys/$node.$file" ]; then
                  echo "no keys for $POD_NAME: run quarry cluster files --kubernetes --meta-nodes N, and apply its Secrets" >&2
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
            - meta
            - --config
            - /etc/quarry/config/config.toml
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # The address must match the bootstrap plan and be valid for every caller.
            - { name: QUARRY_NODE__ADVERTISE, value: "$(POD_NAME).quarry-meta.$(POD_NAMESPACE).svc:7400" }
          ports:
            - { name: grpc, containerPort: 7400 }
            - { name: admin, containerPort: 7401 }
          # /livez succeeds during recovery, so a slow start is not killed. /readyz succeeds once the node serves.
          startupProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 2, failureThreshold: 150 }
          livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
          readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 3, timeoutSeconds: 3, failureThreshold: 2 }
          volumeMounts:
            - { name: config, mountPath: /etc/quarry/config, readOnly: true }
            - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
            - { name: run, mountPath: /run/quarry, readOnly: true }
            - { name: data, mountPath: /var/lib/quarry }
            - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
          resources:
            requests: { cpu: "500m", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - { name: config, configMap: { name: quarry-meta-config } }
        - { name: cluster, configMap: { name: quarry-cluster } }
        - { name: keys, secret: { secretName: quarry-meta-keys, defaultMode: 0440 } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
  # The volume for the log and snapshots. It outlives the pods and the StatefulSet.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOncePod]
        resources: { requests: { storage: 20Gi } }
