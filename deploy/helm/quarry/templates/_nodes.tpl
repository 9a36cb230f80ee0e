{{/* The parts that meta nodes and data nodes share. Overlays patch lists by position, so add new entries at the end. */}}

{{/* Keeps the pods of a component on different machines, and if possible in different zones. */}}
{{- define "quarry.spread" -}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{ include "quarry.labels" . }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: topology.kubernetes.io/zone
          labelSelector:
            matchLabels: {{ include "quarry.labels" . }}
{{- end }}

{{/* The init container. Takes the values, the tag, the prefix of the nodes' names, and the first node's number. */}}
{{- define "quarry.identity" -}}
# Links to the keys of this pod's node. Through a link, the running node sees renewed credentials.
- name: identity
  {{- include "quarry.image" (slice . 0 2) | nindent 2 }}
  env:
    - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  command: [/bin/bash, -euc]
  args:
    - |
      keys=/etc/quarry/keys
      node=
      if [ -e "$keys/$POD_NAME" ]; then
        node=$(< "$keys/$POD_NAME")
      elif [ ! -e "$keys/${POD_NAME%-*}-0" ]; then
        # This Secret maps no pod to a node, so the ordinal selects it.
        node={{ index . 2 }}-$(( ${POD_NAME##*-} + {{ last . }} ))
      fi
      for file in node.key tls.pem; do
        if [ ! -e "$keys/$node.$file" ]; then
          echo "no keys for $POD_NAME: run quarry cluster files --kubernetes --{{ index . 2 }}-nodes N, and apply its Secrets" >&2
          exit 1
        fi
        ln -sf "$keys/$node.$file" "/run/quarry/$file"
      done
      echo "$POD_NAME is $node"
  terminationMessagePolicy: FallbackToLogsOnError
  volumeMounts:
    - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
    - { name: run, mountPath: /run/quarry }
  resources: { requests: { cpu: 10m, memory: 16Mi }, limits: { memory: 64Mi } }
  {{- include "quarry.unprivileged" . | nindent 2 }}
{{- end }}

{{/* A node's arguments. Takes the values and the component. */}}
{{- define "quarry.nodeArgs" -}}
args:
  - {{ last . }}
  - --config
  - /etc/quarry/config/config.toml
  {{- range $section, $settings := (get (first .) (last .)).settings }}
  {{- range $key, $value := $settings }}
  {{- /* `--set KEY=null` takes a setting back. */}}
  {{- if not (kindIs "invalid" $value) }}
  - {{ printf "--set=%s.%s=%s" $section $key (include "quarry.text" $value) | quote }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- with (get (first .) (last .)).extraArgs }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "quarry.podVariables" -}}
- { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
- { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
- { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
{{- end }}

{{- define "quarry.nodeLiveness" -}}
# /livez succeeds during recovery, so a slow start is not killed. /readyz succeeds once the node serves.
startupProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 2, failureThreshold: 150 }
{{ include "quarry.liveness" . }}
{{- end }}

{{- define "quarry.nodeMounts" -}}
- { name: config, mountPath: /etc/quarry/config, readOnly: true }
- { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
- { name: run, mountPath: /run/quarry, readOnly: true }
- { name: data, mountPath: /var/lib/quarry }
- { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
{{- if .Values.encryption.enabled }}
- { name: master-key, mountPath: /etc/quarry/master, readOnly: true }
{{- end }}
{{- end }}

{{/* A node's volumes. Takes the values and the component. */}}
{{- define "quarry.nodeVolumes" -}}
{{- $encryption := (first .).encryption -}}
- { name: config, configMap: { name: quarry-{{ last . }}-config } }
- { name: cluster, configMap: { name: quarry-cluster } }
- { name: keys, secret: { secretName: quarry-{{ last . }}-keys, defaultMode: 0440 } }
- { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
{{- if $encryption.enabled }}
- { name: master-key, secret: { secretName: {{ quote $encryption.secret }}, defaultMode: 0440 } }
{{- end }}
{{- end }}

{{/* The spec of a claim. Takes the values, the storage class, and the size in MiB. */}}
{{- define "quarry.claim" -}}
spec:
  accessModes: [{{ (first .).accessMode }}]
  {{- with index . 1 }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: { requests: { storage: {{ include "quarry.quantity" (last .) }} } }
{{- end }}
