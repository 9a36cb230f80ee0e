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

{{/* Where a pod runs, and as whom. Takes the values and the component's values. */}}
{{- define "quarry.pod" -}}
{{- $component := last . -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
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
{{- with $component.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with $component.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* A container's security context. It ends with the capabilities, so that a caller can add one. */}}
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
