{{- if .Values.gateway.enabled }}
{{- $memory := trimSuffix "B" .Values.gateway.memory }}
# The gateways keep no state, so any pod serves any request. For HTTPS, add a certificate to the Secret and name it
# with --tls-certificate and --tls-key.
apiVersion: v1
kind: Service
metadata:
  name: quarry-gateway
  labels: {{ include "quarry.labels" "gateway" }}
spec:
  selector: {{ include "quarry.labels" "gateway" }}
  ports:
    - { name: s3, port: 9000, targetPort: s3 }
    - { name: admin, port: 9001, targetPort: admin }
---
{{ include "quarry.budget" "gateway" }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quarry-gateway
  labels: {{ include "quarry.labels" "gateway" }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {{ include "quarry.labels" "gateway" }}
  template:
    metadata:
      labels: {{ include "quarry.labels" "gateway" }}
      {{- with include "quarry.annotations" (list .Values.gateway) }}{{ nindent 6 . }}{{ end }}
    spec:
      terminationGracePeriodSeconds: 75
      {{- include "quarry.pod" (list .Values .Values.gateway) | nindent 6 }}
      containers:
        - name: quarry
          {{- include "quarry.image" (list .Values (include "quarry.tag" .)) | nindent 10 }}
          args:
            - gateway
            - --cluster=/etc/quarry/cluster/cluster.toml
            - --credentials=/etc/quarry/gateway/client.pem
            - --keys=/etc/quarry/gateway/access-keys.toml
            - --listen={{ include "quarry.anyAddress" . }}:9000
            - --admin-listen={{ include "quarry.anyAddress" . }}:9001
            {{- with .Values.gateway.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: s3, containerPort: 9000 }
            - { name: admin, containerPort: 9001 }
          # SIGTERM closes the port at once, so the Service must drop the pod first.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          {{- include "quarry.liveness" . | nindent 10 }}
          {{- include "quarry.readiness" . | nindent 10 }}
          volumeMounts:
            - { name: cluster, mountPath: /etc/quarry/cluster, readOnly: true }
            - { name: keys, mountPath: /etc/quarry/gateway, readOnly: true }
            {{- with .Values.gateway.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
          resources:
            {{- include "quarry.requests" (list .Values .Values.gateway.cpu $memory) | nindent 12 }}
            limits: { memory: {{ $memory }} }
          {{- include "quarry.unprivileged" . | nindent 10 }}
      volumes:
        - { name: cluster, configMap: { name: quarry-cluster } }
        - { name: keys, secret: { secretName: {{ quote .Values.gateway.secret }}, defaultMode: 0440 } }
        {{- with .Values.gateway.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
---
# S3 clients need a label of their own: quarry.io/client would also open the data nodes' memory to them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: quarry-gateway }
spec:
  podSelector:
    matchLabels: {{ include "quarry.labels" "gateway" }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - {{ include "quarry.podsLabelled" "s3-client" }}
          namespaceSelector: {}
      ports: [{ port: s3 }]
    - from:
        - {{ include "quarry.podsLabelled" "monitoring" }}
          namespaceSelector: {}
      ports: [{ port: admin }]
{{- end }}
