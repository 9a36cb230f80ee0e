{{- define "quarry.adminPod" -}}
terminationGracePeriodSeconds: 1
{{ include "quarry.pod" (list .Values .Values.admin) }}
containers:
  - name: admin
    command: [sleep, infinity]
    {{- if not .Values.kustomize }}
    workingDir: /tmp
    {{- end }}
    {{- include "quarry.adminVariables" . | nindent 4 }}
    {{- include "quarry.adminContainer" . | nindent 4 }}
{{ include "quarry.adminVolumes" . }}
{{- end }}

{{- if .Values.kustomize }}
apiVersion: v1
kind: Pod
metadata:
  name: quarry-admin
  labels: {{ include "quarry.labels" "admin" }}
spec:
  {{- include "quarry.adminPod" . | nindent 2 }}
{{- else if .Values.admin.enabled }}
# A pod without a controller would block the drain of its machine.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quarry-admin
  labels: {{ include "quarry.labels" "admin" }}
spec:
  replicas: 1
  # After an upgrade, `kubectl exec` must not find the old pod.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ include "quarry.labels" "admin" }}
  template:
    metadata:
      labels: {{ include "quarry.labels" "admin" }}
      {{- with include "quarry.annotations" (list .Values.admin) }}{{ nindent 6 . }}{{ end }}
    spec:
      {{- include "quarry.adminPod" . | nindent 6 }}
{{- end }}
