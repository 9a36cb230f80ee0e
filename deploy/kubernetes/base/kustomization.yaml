# A Quarry cluster: three meta nodes and the data nodes, with one disk each. An overlay sets the namespace, the
# cluster's files and its size (see overlays/example).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [meta.yaml, datanode.yaml, bootstrap.yaml, network.yaml]
labels:
  - pairs: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry }
    includeSelectors: true
configMapGenerator:
  - name: quarry-meta-config
    files: [config.toml=meta.toml]
    options: { labels: { app.kubernetes.io/component: meta } }
  - name: quarry-datanode-config
    files: [config.toml=datanode.toml]
    options: { labels: { app.kubernetes.io/component: datanode } }
images:
  - { name: quarry, newName: localhost/quarry, newTag: 0.6.0 }
