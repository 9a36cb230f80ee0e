{{- /*
Refuses `helm rollback`, which applies an old revision without the chart's checks, and with that revision's update strategy.
The API server rejects this hook, so Helm stops before any change, and prints the invalid type. A Job could print nothing there.
Under `helm template`, the lookup returns no list, so tools that apply its output never get the hook.
*/}}
{{- if lookup "v1" "Service" .Release.Namespace "" }}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
apiVersion: v1
kind: Service
metadata:
  name: quarry-refuses-rollback
  annotations: { helm.sh/hook: pre-rollback }
spec:
  ports: [{ port: 1 }]
  # The API server escapes quotes, ampersands and angle brackets.
  type: >-
    helm rollback could cost the quorum, so it has changed no pod. To go back:
    (1) unlock the release with `kubectl -n {{ $namespace }} delete secret -l owner=helm,name={{ $name }},status=pending-rollback`,
    (2) save the output of `helm get values {{ $name }} -n {{ $namespace }} --revision {{ .Release.Revision }} -o yaml` as earlier.yaml,
    (3) run helm upgrade with `--reset-values -f earlier.yaml`
{{- end }}
