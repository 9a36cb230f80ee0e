# S3 gateways for the cluster of ../base, in its namespace. They need the Secret quarry-gateway:
#
#   kubectl -n quarry create secret generic quarry-gateway --from-file=client.pem --from-file=access-keys.toml
#   kubectl -n quarry apply -k deploy/kubernetes/gateway
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [gateway.yaml]
labels:
  - pairs: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry }
    includeSelectors: true
images:
  - { name: quarry, newName: localhost/quarry, newTag: 0.6.0 }
