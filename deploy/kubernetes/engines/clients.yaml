# Two pods that connect as engines do, but need no GPU. Run `quarry` in them; see docs/operate/kubernetes.md.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: client }
spec:
  serviceName: client
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app.kubernetes.io/name: client } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: client, quarry.io/client: "true" }
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      # On OpenShift, remove fsGroup.
      securityContext: { runAsNonRoot: true, fsGroup: 7400, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: client
          image: localhost/quarry:0.6.0
          command: [sleep, infinity]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          env:
            - { name: QUARRY_CLUSTER, value: /etc/quarry/cluster.toml }
            - { name: QUARRY_CREDENTIALS, value: /etc/quarry/client.pem }
            - { name: QUARRY_NAMESPACE, value: kv }
          volumeMounts:
            - { name: quarry, mountPath: /etc/quarry, readOnly: true }
      volumes:
        - { name: quarry, secret: { secretName: quarry-client, defaultMode: 0440 } }
