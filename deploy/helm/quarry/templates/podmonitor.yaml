{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: quarry
  labels: {{ toJson .Values.podMonitor.labels }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: quarry }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [meta, datanode, gateway] }]
  podMetricsEndpoints:
    - port: admin
      interval: {{ .Values.podMonitor.interval }}
      # The alert rules and the dashboard need these labels. A node's pod keeps its name, but not its address.
      relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], targetLabel: job, replacement: quarry-$1 }
        - { sourceLabels: [__meta_kubernetes_namespace], targetLabel: cluster }
        - { sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- end }}
