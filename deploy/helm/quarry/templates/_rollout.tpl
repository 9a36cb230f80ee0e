{{/* What keeps an update from taking two nodes of a role at once. */}}

{{/*
The names of a role's unready pods, with spaces between them. Takes the context and the component.
A missing or terminating pod counts, but not one that this revision adds or removes. Under `helm template`, there are none.
*/}}
{{- define "quarry.unreadyPods" -}}
{{- $namespace := (first .).Release.Namespace }}
{{- $name := print "quarry-" (last .) }}
{{- $installed := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- /* After `kubectl delete --cascade=orphan`, only the pods are left. */}}
{{- $expected := dig "spec" "replicas" 0 $installed | int }}
{{- $unready := list }}
{{- range $ordinal := until (int (get (first .).Values (last .)).replicas) }}
  {{- $podName := printf "%s-%d" $name $ordinal }}
  {{- $pod := lookup "v1" "Pod" $namespace $podName }}
  {{- $isReady := false }}
  {{- range dig "status" "conditions" list $pod }}
    {{- if and (eq .type "Ready") (eq .status "True") }}
      {{- $isReady = not $pod.metadata.deletionTimestamp }}
    {{- end }}
  {{- end }}
  {{- if and (not $isReady) (or $pod (lt $ordinal $expected)) }}
    {{- $unready = append $unready $podName }}
  {{- end }}
{{- end }}
{{- join " " $unready }}
{{- end }}

{{/*
Takes the context and the component. With the policy Parallel, a rolling update deletes the last pod even if an earlier
one is unready, and ignores disruption budgets (kubernetes/kubernetes#96218).
*/}}
{{- define "quarry.updateStrategy" -}}
updateStrategy: { type: {{ if include "quarry.unreadyPods" . }}OnDelete{{ else }}RollingUpdate{{ end }} }
{{- end }}

{{/*
A data node's readiness probe, which makes the pause. Before Kubernetes 1.34, a StatefulSet with the policy Parallel
ignores minReadySeconds (kubernetes/kubernetes#119234). An initial delay would also count the time of the recovery.
*/}}
{{- define "quarry.delayedReadiness" -}}
# The pod is ready once its node has served for successThreshold seconds. Updates and evictions thus leave time for the
# node to report its journal, and for repair to replace the copies that were not moved. Clients do not wait for this.
readinessProbe:
  httpGet: { path: /readyz, port: admin }
  periodSeconds: 1
  timeoutSeconds: 3
  failureThreshold: 6
  successThreshold: {{ if .Values.trial }}1{{ else }}{{ add1 .Values.datanode.minReadySeconds }}{{ end }}
{{- end }}
