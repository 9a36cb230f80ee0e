# Two vLLM servers that share their KV cache through Quarry; see docs/operate/kubernetes.md. Each needs a GPU, and
# downloads its model from Hugging Face. deploy/container/vllm.Containerfile builds the image.
apiVersion: v1
kind: Service
metadata: { name: vllm }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: vllm }
  ports: [{ name: http, port: 8000 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: vllm }
spec:
  serviceName: vllm
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app.kubernetes.io/name: vllm } }
  template:
    metadata:
      # Quarry's network policies admit pods by the second label.
      labels: { app.kubernetes.io/name: vllm, quarry.io/client: "true" }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Quarry refuses credentials that all users can read. With this group and the mode 0440, the image may have any user.
      securityContext: { fsGroup: 7400 }
      tolerations: [{ key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }]
      containers:
        - name: vllm
          image: localhost/quarry-vllm:0.6.0
          # The pod's /dev/shm outlives a killed container, whose files would fill it. Do not share it with other pods.
          command: [sh, -c, 'rm -rf /dev/shm/* && exec vllm serve "$@"', sh]
          # If the pods have only IPv6, add --host=:: for the probe.
          args:
            - Qwen/Qwen3-0.6B
            - --max-model-len=8192
            - --enable-prompt-tokens-details
            - --kv-transfer-config
            # So small a model may compute a prompt sooner than it loads it. extra_wait makes it take the hit anyway.
            - |
              {
                "kv_connector": "QuarryConnector",
                "kv_role": "kv_both",
                "kv_connector_extra_config": {
                  "cluster": "/etc/quarry/cluster.toml",
                  "credentials": "/etc/quarry/client.pem",
                  "extra_wait": 2
                }
              }
          env:
            # The engine then prefers a copy on its own machine.
            - { name: QUARRY_HOST, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
          ports: [{ name: http, containerPort: 8000 }]
          readinessProbe: { httpGet: { path: /health, port: http }, periodSeconds: 5, timeoutSeconds: 3 }
          volumeMounts:
            - { name: quarry, mountPath: /etc/quarry, readOnly: true }
            - { name: shm, mountPath: /dev/shm }
          resources:
            requests: { cpu: "2", memory: 12Gi }
            limits: { nvidia.com/gpu: "1" }
      volumes:
        - { name: quarry, secret: { secretName: quarry-client, defaultMode: 0440 } }
        # vLLM's own processes talk through this.
        - { name: shm, emptyDir: { medium: Memory, sizeLimit: 1Gi } }
