# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
# Bootstraps the cluster once its meta nodes are up. Repeating it has no effect.
apiVersion: batch/v1
kind: Job
metadata:
  name: quarry-bootstrap
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: bootstrap }
spec:
  backoffLimit: 10
  # A Job cannot be changed, so it must be gone before another image is applied. The minute is for `kubectl wait`.
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: bootstrap }
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: bootstrap
          command: [raft-admin, bootstrap]
          args: [--plan, /etc/quarry/cluster/bootstrap.toml, --credentials, /etc/quarry/keys/admin.pem, --timeout, 300s]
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
