{{/* datanode.memory is one size or a list of sizes. Each template takes that value. */}}

{{/* The total, as a number of MiB. */}}
{{- define "quarry.memoryMib" -}}
{{- $total := 0 }}
{{- range toStrings . }}
  {{- $total = add $total (include "quarry.mib" .) }}
{{- end }}
{{- $total }}
{{- end }}

{{/* The entries of memory.region_bytes, which are multiples of 64 MiB. */}}
{{- define "quarry.regions" -}}
{{- range $index, $size := toStrings . }}
  {{- $mib := include "quarry.mib" $size }}
  {{- if $index }}, {{ end }}"{{ include "quarry.quantity" (sub $mib (mod $mib 64)) }}B"
{{- end }}
{{- end }}
