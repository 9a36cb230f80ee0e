# A pod in which to run raft-admin against the cluster of ../base, in its namespace. Anyone who may exec into it is an
# administrator, so delete it after use:
#
#   kubectl -n quarry apply -k deploy/kubernetes/admin
#   kubectl -n quarry exec quarry-admin -- raft-admin health
#   kubectl -n quarry delete pod quarry-admin
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [admin.yaml]
labels:
  - pairs: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry }
images:
  - { name: quarry, newName: localhost/quarry, newTag: 0.6.0 }
