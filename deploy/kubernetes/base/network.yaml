# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
# Network policies. Control calls are authenticated but one-sided operations are not, so clients need the label
# quarry.io/client to reach data node memory. The admin ports are unauthenticated, and open only to pods labelled
# quarry.io/monitoring and to the meta nodes, for their status pages.
#
# Egress is not restricted. If another policy denies it, allow the data nodes to reach DNS, their origins (port 443)
# and the endpoint that issues their credentials.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: quarry-meta }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry } }
        - podSelector: { matchExpressions: [{ key: quarry.io/client, operator: In, values: ["true"] }] }
      ports: [{ port: grpc }]
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
        - podSelector: { matchExpressions: [{ key: quarry.io/monitoring, operator: In, values: ["true"] }] }
          namespaceSelector: {}
      ports: [{ port: admin }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: quarry-datanode }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: datanode }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry } }
        - podSelector: { matchExpressions: [{ key: quarry.io/client, operator: In, values: ["true"] }] }
      # The range is the data nodes' fabric.ports. The network plugin must support endPort.
      ports: [{ port: grpc }, { port: 7600, endPort: 7999 }]
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: meta }
        - podSelector: { matchExpressions: [{ key: quarry.io/monitoring, operator: In, values: ["true"] }] }
          namespaceSelector: {}
      ports: [{ port: admin }]
