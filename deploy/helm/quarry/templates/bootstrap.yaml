{{- define "quarry.shellWord" -}}
{{ include "quarry.text" . | replace "'" "'\\''" | squote }}
{{- end }}

{{- /* A namespace's options, as flags of `quarry namespace create`. */}}
{{- define "quarry.namespaceFlags" }}
{{- range $flag, $value := . }}
{{- if eq $flag "quota" }} --quota={{ include "quarry.mib" $value }}MiB
{{- else if not (kindIs "bool" $value) }} --{{ $flag }}={{ include "quarry.shellWord" $value }}
{{- else if $value }} --{{ $flag }}
{{- end }}
{{- end }}
{{- end }}

{{- define "quarry.bootstrapPod" -}}
restartPolicy: OnFailure
{{ include "quarry.pod" (list .Values .Values.admin) }}
containers:
  - name: bootstrap
    {{- if .Values.namespaces }}
    command: [/bin/bash, -euc]
    args:
      - |
        raft-admin bootstrap --plan /etc/quarry/cluster/bootstrap.toml --timeout 300s
        # One refusal does not keep the others from being created. Exit code 4 says that the namespace exists.
        failed=0
        create() { quarry namespace create --timeout 60s "$@" || [ $? = 4 ] || failed=1; }
        {{- range $name, $options := .Values.namespaces }}
        {{- if kindIs "map" $options }}
        create{{ include "quarry.namespaceFlags" $options }} -- {{ include "quarry.shellWord" $name }}
        {{- end }}
        {{- end }}
        exit $failed
    {{- include "quarry.adminVariables" . | nindent 4 }}
    {{- else }}
    command: [raft-admin, bootstrap]
    args: [--plan, /etc/quarry/cluster/bootstrap.toml, --credentials, /etc/quarry/keys/admin.pem, --timeout, 300s]
    {{- end }}
    {{- include "quarry.adminContainer" . | nindent 4 }}
{{ include "quarry.adminVolumes" . }}
{{- end }}

{{- /* This is not a hook: `helm install --wait` runs hooks after the pods are ready, which needs the bootstrap. */}}
{{- $pod := include "quarry.bootstrapPod" . -}}
# Bootstraps the cluster once its meta nodes are up. Repeating it has no effect.
apiVersion: batch/v1
kind: Job
metadata:
  {{- if .Values.kustomize }}
  name: quarry-bootstrap
  {{- else }}
  # A Job cannot be changed, so each one has a new name. The digest serves `helm template`, which counts no revisions.
  name: quarry-bootstrap-{{ .Release.Revision }}-{{ print $pod .Values.admin.podAnnotations | sha256sum | trunc 6 }}
  {{- end }}
  labels: {{ include "quarry.labels" "bootstrap" }}
spec:
  backoffLimit: 10
  {{- if .Values.kustomize }}
  # A Job cannot be changed, so it must be gone before another image is applied. The minute is for `kubectl wait`.
  ttlSecondsAfterFinished: 60
  {{- else if .Release.IsUpgrade }}
  # Helm loses track of a failed upgrade's Job, so it ends by itself. It must outlast the longest `--wait-for-jobs`.
  activeDeadlineSeconds: 3600
  ttlSecondsAfterFinished: 86400
  {{- end }}
  template:
    metadata:
      labels: {{ include "quarry.labels" "bootstrap" }}
      {{- with include "quarry.annotations" (list .Values.admin) }}{{ nindent 6 . }}{{ end }}
    spec:
      {{- $pod | nindent 6 }}
