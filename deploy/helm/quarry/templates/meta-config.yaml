apiVersion: v1
kind: ConfigMap
metadata:
  name: quarry-meta-config
  labels: {{ include "quarry.labels" "meta" }}
data:
  config.toml: |
    version = 1

    [node]
    cluster = "/etc/quarry/cluster/cluster.toml"
    key = "/run/quarry/node.key"
    data_dir = "/var/lib/quarry/data"
    listen = "{{ include "quarry.anyAddress" . }}:7400"

    [admin]
    listen = "{{ include "quarry.anyAddress" . }}:7401"

    [raft]
    shards = {{ .Values.meta.shards }}
    {{- if .Values.encryption.enabled }}

    [encryption]
    master_key_file = "/etc/quarry/master/master.key"
    {{- end }}
