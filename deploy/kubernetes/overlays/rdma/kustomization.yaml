# The example for InfiniBand or RoCE. Data nodes use the verbs;ofi_rxm provider, the host network, its RDMA NICs
# and locked memory. This overlay is untested on real hardware; see docs/operate/rdma.md. Replace 10.1.0.0/16 by
# the subnets of your NICs, and adapt their resource name to your device plugin. Raise the
# container runtime's limit of locked memory (LimitMEMLOCK of containerd or cri-o). The capability IPC_LOCK would not
# lift it, because the nodes do not run as root.
#
# Network policies cannot select host-network pods by label. The meta nodes therefore admit the hosts by address
# (replace 10.0.0.0/16), and the quarry-datanode policy does not apply. Protect the data nodes' ports, including the
# fabric's, with a firewall.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../example]
patches:
  - target: { kind: StatefulSet, name: quarry-datanode }
    patch: |
      - { op: add, path: /spec/template/spec/hostNetwork, value: true }
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: QUARRY_FABRIC__PROVIDER, value: "verbs;ofi_rxm" } }
      # With the host's network, the pod's address is the management address. The rails take its place.
      - { op: test, path: /spec/template/spec/containers/0/env/4/name, value: QUARRY_FABRIC__BIND }
      - { op: replace, path: /spec/template/spec/containers/0/env/4, value: { name: QUARRY_FABRIC__RAILS, value: '["10.1.0.0/16"]' } }
      # A NIC needs a wide range. These are no TCP ports.
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: QUARRY_FABRIC__PORTS, value: "10000-29999" } }
      - { op: add, path: /spec/template/spec/dnsPolicy, value: ClusterFirstWithHostNet }
      - { op: add, path: /spec/template/spec/containers/0/resources/limits/rdma~1hca, value: "1" }
  - target: { kind: NetworkPolicy, name: quarry-meta }
    patch: |
      - { op: test, path: /spec/ingress/0/ports/0/port, value: grpc }
      - { op: add, path: /spec/ingress/0/from/2, value: { ipBlock: { cidr: 10.0.0.0/16 } } }
