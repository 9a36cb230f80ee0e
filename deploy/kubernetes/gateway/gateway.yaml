# Generated from deploy/helm/quarry by deploy/kubernetes/generate.
# S3 clients need a label of their own: quarry.io/client would also open the data nodes' memory to them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: quarry-gateway }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchExpressions: [{ key: quarry.io/s3-client, operator: In, values: ["true"] }] }
          namespaceSelector: {}
      ports: [{ port: s3 }]
    - from:
        - podSelector: { matchExpressions: [{ key: quarry.io/monitoring, operator: In, values: ["true"] }] }
          namespaceSelector: {}
      ports: [{ port: admin }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: quarry-gateway }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
---
# The gateways keep no state, so any pod serves any request. For HTTPS, add a certificate to the Secret and name it
# with --tls-certificate and --tls-key.
apiVersion: v1
kind: Service
metadata:
  name: quarry-gateway
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
spec:
  selector: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
  ports:
    - { name: s3, port: 9000, targetPort: s3 }
    - { name: admin, port: 9001, targetPort: admin }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quarry-gateway
  labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quarry, app.kubernetes.io/part-of: quarry, app.kubernetes.io/component: gateway }
    spec:
      terminationGracePeriodSeconds: 75
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: quarry
          image: quarry
          args:
            - gateway
            - --cluster=/etc/quarry/cluster/cluster.toml
            - --credentials=/etc/quarry/gateway/client.pem
            - --keys=/etc/quarry/gateway/access-keys.toml
            - --listen=0.0.0.0:9000
            - --admin-listen=0.0.0.0:9001
          ports:
            - { name: s3, containerPort: 9000 }
            - { name: admin, containerPort: 9001 }
          # SIGTERM closes the port at once, so the Service must drop the pod first.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
          readinessProbe: { httpGet: { path: /readyz, port: admin }, periodSeconds: 3, timeoutSeconds: 3, failureThreshold: 2 }
          volumeMounts:
            - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
            - { name: keys, mountPath: /etc/quarry/gateway, readOnly: true }
          resources:
            requests: { cpu: "1", memory: 3Gi }
            limits: { memory: 3Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - { name: cluster, configMap: { name: quarry-cluster } }
        - { name: keys, secret: { secretName: "quarry-gateway", defaultMode: 0440 } }
