# An example cluster in its own namespace. Generate its files first, then apply it:
#
#   deploy/kubernetes/overlays/example/init
#   kubectl apply -k deploy/kubernetes/overlays/example
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quarry
resources: [../../base, namespace.yaml]
generatorOptions: { disableNameSuffixHash: true }
configMapGenerator:
  - name: quarry-cluster
    files: [files/cluster.toml, files/bootstrap.toml]
# One Secret per role keeps meta node keys away from data nodes. Pods of one role can see each other's keys. To prevent
# that, give each node its own Secret and StatefulSet.
secretGenerator:
  - name: quarry-meta-keys
    files:
      - meta-1.node.key=files/meta-1/node.key
      - meta-1.tls.pem=files/meta-1/tls.pem
      - meta-2.node.key=files/meta-2/node.key
      - meta-2.tls.pem=files/meta-2/tls.pem
      - meta-3.node.key=files/meta-3/node.key
      - meta-3.tls.pem=files/meta-3/tls.pem
  - name: quarry-datanode-keys
    files:
      - data-101.node.key=files/data-101/node.key
      - data-101.tls.pem=files/data-101/tls.pem
      - data-102.node.key=files/data-102/node.key
      - data-102.tls.pem=files/data-102/tls.pem
      - data-103.node.key=files/data-103/node.key
      - data-103.tls.pem=files/data-103/tls.pem
  - name: quarry-admin
    files: [files/admin.pem]
# Add the namespaces of your engines to the last line. Their pods need the label quarry.io/client: "true".
patches:
  - target: { kind: NetworkPolicy, name: quarry-(meta|datanode) }
    patch: |
      - op: add
        path: /spec/ingress/0/from/-
        value:
          podSelector: { matchExpressions: [{ key: quarry.io/client, operator: In, values: ["true"] }] }
          namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: In, values: [quarry] }] }
