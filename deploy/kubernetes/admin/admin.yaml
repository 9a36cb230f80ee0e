# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
apiVersion: v1
kind: Pod
metadata:
  name: quarry-admin
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: admin }
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7400
    runAsGroup: 7400
    fsGroup: 7400
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: admin
      command: [sleep, infinity]
      env:
        - { name: QUARRY_CLUSTER, value: /etc/quarry/cluster/cluster.toml }
        - { name: QUARRY_CREDENTIALS, value: /etc/quarry/keys/admin.pem }
      image: quarry
      volumeMounts:
        - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
        - { name: keys, mountPath: /etc/quarry/keys, readOnly: true }
      resources: { requests: { cpu: 50m, memory: 32Mi }, limits: { memory: 128Mi } }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
  volumes:
    - { name: cluster, configMap: { name: quarry-cluster } }
    - { name: keys, secret: { secretName: quarry-admin, defaultMode: 0440 } }
