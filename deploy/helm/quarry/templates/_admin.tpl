{{/* The parts of the pods that have the administrator's credentials. */}}

{{- define "quarry.adminContainer" -}}
{{ include "quarry.image" (list .Values (include "quarry.tag" .)) }}
volumeMounts:
  - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
  - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
  {{- if not .Values.kustomize }}
  - { name: scratch, mountPath: /tmp }
  {{- end }}
resources: { requests: { cpu: 50m, memory: 32Mi }, limits: { memory: {{ trimSuffix "B" .Values.admin.memory }} } }
{{ include "quarry.unprivileged" . }}
{{- end }}

{{- define "quarry.adminVariables" -}}
env:
  - { name: QUARRY_CLUSTER, value: /etc/quarry/cluster/cluster.toml }
  - { name: QUARRY_CREDENTIALS, value: /etc/quarry/keys/admin.pem }
{{- end }}

{{- define "quarry.adminVolumes" -}}
volumes:
  - { name: cluster, configMap: { name: quarry-cluster } }
  - { name: keys, secret: { secretName: quarry-admin, defaultMode: 0440 } }
  {{- if not .Values.kustomize }}
  - { name: scratch, emptyDir: {} }
  {{- end }}
{{- end }}
