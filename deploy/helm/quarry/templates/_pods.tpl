{{/* The parts that all pods share. A template with several arguments takes a list, which begins with the values. */}}

{{/* The labels of a component. They are also its selector, which Kubernetes does not let an upgrade change. */}}
{{- define "quarry.labels" -}}
{ app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: {{ . }} }
{{- end }}

{{/* A size such as "1.5GiB", as a number of MiB. */}}
{{- define "quarry.mib" -}}
{{ mulf (regexFind "^[0-9.]+" .) (get (dict "M" 1 "G" 1024 "T" 1048576) (regexFind "[MGT]" .)) | int64 }}
{{- end }}

{{/* A number of MiB, as a quantity of Kubernetes. With a "B" after it, it is a size of Quarry. */}}
{{- define "quarry.quantity" -}}
{{ if mod . 1024 }}{{ . }}Mi{{ else }}{{ div . 1024 }}Gi{{ end }}
{{- end }}

{{/* A value as text. Helm reads numbers as floats, and would print large ones with an exponent. */}}
{{- define "quarry.text" -}}
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{- define "quarry.tag" -}}
{{ include "quarry.text" (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}

{{- define "quarry.metaTag" -}}
{{ include "quarry.text" (.Values.meta.image.tag | default (include "quarry.tag" .)) }}
{{- end }}

{{/* A container's image. Takes the values and the tag. */}}
{{- define "quarry.image" -}}
{{- $values := first . -}}
image: {{ if $values.kustomize }}quarry{{ else }}{{ printf "%s:%s" $values.image.repository (last .) | quote }}{{ end }}
{{- with $values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* A server's requests. Takes the values, the CPU and the memory. A trial reserves little, so that it fits anywhere. */}}
{{- define "quarry.requests" -}}
{{- if (first .).trial -}}
requests: { cpu: 50m, memory: 64Mi }
{{- else -}}
requests: { cpu: {{ index . 1 | quote }}, memory: {{ last . }} }
{{- end }}
{{- end }}

{{/* The number of the pods' user and group, or nothing if the platform assigns them. Takes the values. */}}
{{- define "quarry.user" -}}
{{ if not (kindIs "string" .user) }}{{ .user | default 7400 | int64 }}{{ end }}
{{- end }}

{{/* The address of a listener, without its port. */}}
{{- define "quarry.anyAddress" -}}
{{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{/* A pod's annotations, if it has any. Takes the component's values, and optionally the text of its configuration. */}}
{{- define "quarry.annotations" -}}
{{- $annotations := deepCopy ((first .).podAnnotations | default dict) }}
{{- /* A new configuration restarts the pods. */}}
{{- range rest . }}
  {{- $_ := set $annotations "checksum/config" (sha256sum .) }}
{{- end }}
{{- with $annotations }}annotations: {{ toJson . }}{{ end }}
{{- end }}

{{/* Where a pod runs, and as whom. Takes the values, the component's values, and optionally a group for the volumes. */}}
{{- define "quarry.pod" -}}
{{- $component := index . 1 }}
{{- $user := include "quarry.user" (first .) }}
{{- $volumeGroup := slice . 2 | first | default $user -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- with $user }}
  runAsUser: {{ . }}
  runAsGroup: {{ . }}
  {{- end }}
  {{- with $volumeGroup }}
  fsGroup: {{ int64 . }}
  {{- end }}
  {{- if $component.storage }}
  fsGroupChangePolicy: OnRootMismatch
  {{- end }}
  seccompProfile: { type: RuntimeDefault }
{{- with (first .).image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with $component.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with $component.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with $component.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "quarry.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- define "quarry.liveness" -}}
livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
{{- end }}

{{- define "quarry.readiness" -}}
readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 3, timeoutSeconds: 3, failureThreshold: 2 }
{{- end }}

{{/* Lets evictions take one pod of a component at a time. */}}
{{- define "quarry.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: quarry-{{ . }} }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "quarry.labels" . }}
{{- end }}

{{/* Selects pods by a label. It is an expression because kustomize adds Quarry's labels to every matchLabels. */}}
{{- define "quarry.podsLabelled" -}}
podSelector: { matchExpressions: [{ key: quarry.io/{{ . }}, operator: In, values: ["true"] }] }
{{- end }}
