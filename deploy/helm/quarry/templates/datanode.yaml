{{- $tag := include "quarry.tag" . }}
{{- $regions := include "quarry.memoryMib" .Values.datanode.memory }}
{{- $margin := .Values.datanode.memoryMargin | default (printf "%dGiB" (add1 (div $regions 65536))) }}
{{- $memory := include "quarry.quantity" (add $regions (include "quarry.mib" $margin)) }}
{{- $origin := .Values.origin }}
{{- $account := $origin.serviceAccount.name | default "quarry-datanode" }}
{{- $rdma := .Values.rdma }}
{{- $hasLocalPath := .Values.localPath.enabled }}
{{- $tier := .Values.diskTier }}
{{- $storage := .Values.datanode.storage -}}
# The data nodes. A restarted pod loses its memory and recovers its durable values from the journal on its volume.
apiVersion: v1
kind: Service
metadata:
  name: quarry-datanode
  labels: {{ include "quarry.labels" "datanode" }}
spec:
  clusterIP: None
  # Clients discover data nodes through the meta nodes and connect to each by name, also while its pod terminates.
  publishNotReadyAddresses: true
  selector: {{ include "quarry.labels" "datanode" }}
  ports:
    - { name: grpc, port: 7500, targetPort: grpc }
    - { name: admin, port: 7501, targetPort: admin }
---
{{ include "quarry.budget" "datanode" }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quarry-datanode
  labels: {{ include "quarry.labels" "datanode" }}
spec:
  serviceName: quarry-datanode
  replicas: {{ .Values.datanode.replicas }}
  podManagementPolicy: Parallel
  # A rolling update restarts one pod at a time. It ignores unready pods with lower numbers, so begin it with none.
  {{- include "quarry.updateStrategy" (list . "datanode") | nindent 2 }}
  selector:
    matchLabels: {{ include "quarry.labels" "datanode" }}
  template:
    metadata:
      labels:
        {{- merge (include "quarry.labels" "datanode" | fromYaml) ($origin.podLabels | default dict) | toYaml | nindent 8 }}
      {{- if not .Values.kustomize }}
      {{- $config := include (print .Template.BasePath "/datanode-config.yaml") . }}
      {{- include "quarry.annotations" (list .Values.datanode $config) | nindent 6 }}
      {{- end }}
    spec:
      # SIGTERM stops the node within cache.drain_timeout plus 10 s. The rest is a margin.
      terminationGracePeriodSeconds: {{ add .Values.datanode.drainSeconds 60 }}
      {{- if or $origin.serviceAccount.create $origin.serviceAccount.name }}
      serviceAccountName: {{ quote $account }}
      {{- end }}
      {{- if $rdma.enabled }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- include "quarry.pod" (list .Values .Values.datanode $origin.folderGroup) | nindent 6 }}
      {{- if not .Values.trial }}
      {{- include "quarry.spread" "datanode" | nindent 6 }}
      {{- end }}
      initContainers:
        {{- include "quarry.identity" (list .Values $tag "data" 101) | nindent 8 }}
        {{- if $hasLocalPath }}
        # The kubelet creates the socket's folder for root, and fsGroup does not apply to a hostPath.
        - name: local-path
          {{- include "quarry.image" (list .Values $tag) | nindent 10 }}
          command: [chown, {{ include "quarry.user" .Values | quote }}, /run/quarry-local]
          volumeMounts:
            - { name: local-path, mountPath: /run/quarry-local }
          resources: { requests: { cpu: 10m, memory: 16Mi }, limits: { memory: 64Mi } }
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [CHOWN] }
        {{- end }}
      containers:
        - name: quarry
          {{- include "quarry.image" (list .Values $tag) | nindent 10 }}
          {{- include "quarry.nodeArgs" (list .Values "datanode") | nindent 10 }}
          env:
            {{- include "quarry.podVariables" . | nindent 12 }}
            # The address must be valid for every caller, like those in the bootstrap plan.
            - { name: QUARRY_NODE__ADVERTISE, value: "$(POD_NAME).quarry-datanode.$(POD_NAMESPACE).svc:7500" }
            {{- if not $rdma.enabled }}
            # Clients reach the node's memory at its bind address.
            - { name: QUARRY_FABRIC__BIND, value: "$(POD_IP)" }
            {{- end }}
            # The failure domains over which copies are spread. Kubernetes 1.35 and later copy a machine's zone to its
            # pods. Without that label, the zone is empty and copies are spread over hosts.
            - { name: QUARRY_LABELS__HOST, valueFrom: { fieldRef: { fieldPath: {{ ternary "metadata.name" "spec.nodeName" .Values.trial }} } } }
            - name: QUARRY_LABELS__ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            {{- range $name, $value := $origin.env }}
            - { name: {{ quote $name }}, value: {{ quote $value }} }
            {{- end }}
          # The AWS_* or AZURE_* variables for origins. A change needs a pod restart.
          envFrom:
            - secretRef: { name: {{ quote $origin.secret }}, optional: true }
          ports:
            - { name: grpc, containerPort: 7500 }
            - { name: admin, containerPort: 7501 }
          {{- include "quarry.nodeLiveness" . | nindent 10 }}
          {{- include "quarry.delayedReadiness" . | nindent 10 }}
          volumeMounts:
            {{- include "quarry.nodeMounts" . | nindent 12 }}
            {{- if $tier.enabled }}
            - { name: cache, mountPath: /var/cache/quarry }
            {{- end }}
            {{- if $origin.folderClaim }}
            - { name: origin, mountPath: /srv/quarry-origin }
            {{- end }}
            {{- if $hasLocalPath }}
            - { name: local-path, mountPath: /run/quarry-local }
            {{- end }}
            {{- with .Values.datanode.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
          resources:
            {{- include "quarry.requests" (list .Values .Values.datanode.cpu $memory) | nindent 12 }}
            limits: { memory: {{ $memory }}{{ if $rdma.enabled }}, {{ quote $rdma.resource }}: "1"{{ end }} }
          {{- include "quarry.unprivileged" . | nindent 10 }}
      volumes:
        {{- include "quarry.nodeVolumes" (list .Values "datanode") | nindent 8 }}
        {{- with $origin.folderClaim }}
        - { name: origin, persistentVolumeClaim: { claimName: {{ quote . }} } }
        {{- end }}
        {{- if $hasLocalPath }}
        - { name: local-path, hostPath: { path: /run/quarry-local/{{ .Release.Namespace }}, type: DirectoryOrCreate } }
        {{- end }}
        {{- with .Values.datanode.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  # The claims outlive their pods. Each must be larger than journal.size plus origin.cache.
  volumeClaimTemplates:
    - metadata: { name: data }
      {{- include "quarry.claim" (list .Values $storage.class (include "quarry.mib" $storage.size)) | nindent 6 }}
    {{- if $tier.enabled }}
    - metadata: { name: cache }
      {{- include "quarry.claim" (list .Values $tier.class (div (mul (include "quarry.mib" $tier.size) 11) 10)) | nindent 6 }}
    {{- end }}
{{- if $origin.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account }}
  labels: {{ include "quarry.labels" "datanode" }}
  annotations: {{ toJson $origin.serviceAccount.annotations }}
{{- end }}
