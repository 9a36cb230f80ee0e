# Network policies. Control calls are authenticated but one-sided operations are not, so clients need the label
# quarry.io/client to reach data node memory. The admin ports are unauthenticated, and open only to pods labelled
# quarry.io/monitoring and to the meta nodes, for their status pages.
#
# Egress is not restricted. If another policy denies it, allow the data nodes to reach DNS, their origins (port 443)
# and the endpoint that issues their credentials.
{{- range $index, $component := list "meta" "datanode" }}
{{- if $index }}
---
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: quarry-{{ $component }} }
spec:
  podSelector:
    matchLabels: {{ include "quarry.labels" $component }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry } }
        - {{ include "quarry.podsLabelled" "client" }}
        {{- with $.Values.clientNamespaces }}
        - {{ include "quarry.podsLabelled" "client" }}
          namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }} }] }
        {{- end }}
      {{- if eq $component "meta" }}
        {{- if $.Values.rdma.enabled }}
        # Labels do not select the pods in a host's network.
        {{- range $.Values.rdma.hostSubnets }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
        {{- end }}
      ports: [{ port: grpc }]
      {{- else }}
      # The range is the data nodes' fabric.ports. The network plugin must support endPort.
      ports: [{ port: grpc }, { port: 7600, endPort: 7999 }]
      {{- end }}
    - from:
        - podSelector:
            matchLabels: {{ include "quarry.labels" "meta" }}
        - {{ include "quarry.podsLabelled" "monitoring" }}
          namespaceSelector: {}
      ports: [{ port: admin }]
{{- end }}
