# Gives each data node a volume for its disk tier; see docs/operate/disk-tier.md. List this folder under `components` in your
# overlay, and name a storage class of local SSDs. The claim must be larger than the tier.
#
# Kubernetes does not add a claim to an existing StatefulSet. In a running cluster, first delete it without its pods:
#   kubectl -n quarry delete statefulset quarry-datanode --cascade=orphan
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: StatefulSet, name: quarry-datanode }
    patch: |
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: QUARRY_CACHE__SIZE, value: 10GiB } }
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: QUARRY_CACHE__FOLDER, value: /var/cache/quarry } }
      - { op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: { name: cache, mountPath: /var/cache/quarry } }
      - op: add
        path: /spec/volumeClaimTemplates/-
        value:
          metadata: { name: cache }
          spec: { accessModes: [ReadWriteOncePod], resources: { requests: { storage: 11Gi } } }
