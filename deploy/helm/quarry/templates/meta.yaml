{{- $tag := include "quarry.metaTag" . }}
{{- $memory := trimSuffix "B" .Values.meta.memory }}
{{- $storage := .Values.meta.storage -}}
# The meta nodes, with one disk each.
apiVersion: v1
kind: Service
metadata:
  name: quarry-meta
  labels: {{ include "quarry.labels" "meta" }}
spec:
  clusterIP: None
  # Before the bootstrap and after a full outage, the pods must resolve each other to become ready.
  publishNotReadyAddresses: true
  selector: {{ include "quarry.labels" "meta" }}
  ports:
    - { name: grpc, port: 7400, targetPort: grpc }
    - { name: admin, port: 7401, targetPort: admin }
---
{{ include "quarry.budget" "meta" }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quarry-meta
  labels: {{ include "quarry.labels" "meta" }}
spec:
  serviceName: quarry-meta
  replicas: {{ .Values.meta.replicas }}
  podManagementPolicy: Parallel
  # A rolling update restarts one pod at a time. It ignores unready pods with lower numbers, so begin it with none.
  {{- include "quarry.updateStrategy" (list . "meta") | nindent 2 }}
  selector:
    matchLabels: {{ include "quarry.labels" "meta" }}
  template:
    metadata:
      labels: {{ include "quarry.labels" "meta" }}
      {{- if not .Values.kustomize }}
      {{- $config := include (print .Template.BasePath "/meta-config.yaml") . }}
      {{- include "quarry.annotations" (list .Values.meta $config) | nindent 6 }}
      {{- end }}
    spec:
      # SIGTERM drains within 10 s, so no preStop hook is needed. The rest is a margin for busy machines.
      terminationGracePeriodSeconds: 45
      {{- include "quarry.pod" (list .Values .Values.meta) | nindent 6 }}
      {{- if not .Values.trial }}
      {{- include "quarry.spread" "meta" | nindent 6 }}
      {{- end }}
      initContainers:
        {{- include "quarry.identity" (list .Values $tag "meta" 1) | nindent 8 }}
      containers:
        - name: quarry
          {{- include "quarry.image" (list .Values $tag) | nindent 10 }}
          {{- include "quarry.nodeArgs" (list .Values "meta") | nindent 10 }}
          env:
            {{- include "quarry.podVariables" . | nindent 12 }}
            # The address must match the bootstrap plan and be valid for every caller.
            - { name: QUARRY_NODE__ADVERTISE, value: "$(POD_NAME).quarry-meta.$(POD_NAMESPACE).svc:7400" }
          ports:
            - { name: grpc, containerPort: 7400 }
            - { name: admin, containerPort: 7401 }
          {{- include "quarry.nodeLiveness" . | nindent 10 }}
          {{- include "quarry.readiness" . | nindent 10 }}
          volumeMounts:
            {{- include "quarry.nodeMounts" . | nindent 12 }}
            {{- with .Values.meta.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
          resources:
            {{- include "quarry.requests" (list .Values .Values.meta.cpu $memory) | nindent 12 }}
            limits: { memory: {{ $memory }} }
          {{- include "quarry.unprivileged" . | nindent 10 }}
      volumes:
        {{- include "quarry.nodeVolumes" (list .Values "meta") | nindent 8 }}
        {{- with .Values.meta.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  # The volume for the log and snapshots. It outlives the pods and the StatefulSet.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  volumeClaimTemplates:
    - metadata: { name: data }
      {{- include "quarry.claim" (list .Values $storage.class (include "quarry.mib" $storage.size)) | nindent 6 }}
