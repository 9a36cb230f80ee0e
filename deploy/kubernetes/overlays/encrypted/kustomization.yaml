# The example with encryption at rest; see docs/operate/encryption.md. Applying it to a running cluster restarts one pod
# of each role at a time. It needs the Secret quarry-master-key:
#
#   quarry keys master --out master.key
#   kubectl -n quarry create secret generic quarry-master-key --from-file=master.key
#   kubectl apply -k deploy/kubernetes/overlays/encrypted
#
# To rotate the master key, update the Secret. Running pods see the new file after a minute or two.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../example]
patches:
  - target: { kind: StatefulSet, name: quarry-(meta|datanode) }
    patch: |
      - { op: add, path: /spec/template/spec/containers/0/env/-, value: { name: QUARRY_ENCRYPTION__MASTER_KEY_FILE, value: /etc/quarry/master/master.key } }
      - { op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: { name: master-key, mountPath: /etc/quarry/master, readOnly: true } }
      - { op: add, path: /spec/template/spec/volumes/-, value: { name: master-key, secret: { secretName: quarry-master-key, defaultMode: 288 } } } # 0440
