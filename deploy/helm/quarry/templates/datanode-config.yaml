{{- $claim := include "quarry.mib" .Values.datanode.storage.size -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: quarry-datanode-config
  labels: {{ include "quarry.labels" "datanode" }}
data:
  config.toml: |
    version = 1

    [node]
    cluster = "/etc/quarry/cluster/cluster.toml"
    key = "/run/quarry/node.key"
    data_dir = "/var/lib/quarry/data"
    listen = "{{ include "quarry.anyAddress" . }}:7500"

    [admin]
    listen = "{{ include "quarry.anyAddress" . }}:7501"

    [memory]
    # The sum must stay below the container's memory limit. A margin of 512 MiB is enough for the process itself.
    # A node cannot change a size that it has registered, so add one to grow.
    region_bytes = [{{ include "quarry.regions" .Values.datanode.memory }}]
    {{- if .Values.trial }}
    populate = false
    {{- end }}

    [fabric]
    {{- if .Values.rdma.enabled }}
    provider = "verbs;ofi_rxm"
    rails = {{ toJson .Values.rdma.rails }}
    # A NIC needs a wide range. These are not TCP ports.
    ports = "10000-29999"
    {{- else }}
    # network.yaml admits these ports.
    ports = "7600-7999"
    {{- end }}
    {{- if .Values.localPath.enabled }}
    # Engines mount the socket's folder at the same path, and have this group.
    local_socket = "/run/quarry-local/data.sock"
    local_group = "7400"
    {{- end }}

    [cache]
    # The pod's grace period must be a minute longer.
    drain_timeout = "{{ .Values.datanode.drainSeconds }}s"
    {{- if .Values.diskTier.enabled }}
    size = "{{ include "quarry.mib" .Values.diskTier.size }}MiB"
    folder = "/var/cache/quarry"
    {{- end }}

    [journal]
    # With origin.cache, this must stay below the size of the volume claim.
    size = "{{ include "quarry.quantity" (div (mul $claim 4) 5) }}B"

    [origin]
    cache = "{{ include "quarry.quantity" (div $claim 20) }}B"
    {{- if .Values.origin.folderClaim }}
    folder = "/srv/quarry-origin"
    {{- end }}
    {{- if .Values.encryption.enabled }}

    [encryption]
    master_key_file = "/etc/quarry/master/master.key"
    {{- end }}
