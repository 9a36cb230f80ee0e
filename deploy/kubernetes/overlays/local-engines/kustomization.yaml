# The example for vLLM, with each server beside a data node and on its local path; see docs/operate/kubernetes.md.
# It needs the chart's localPath.enabled. If Quarry's namespace is not "quarry", change the two marked lines.
#
# An engine also needs two things that ../../engines/vllm.yaml already has: QUARRY_HOST, and the group 7400.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../engines]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: vllm }
      spec:
        template:
          spec:
            affinity:
              podAffinity:
                requiredDuringSchedulingIgnoredDuringExecution:
                  - topologyKey: kubernetes.io/hostname
                    namespaces: [quarry] # Quarry's namespace
                    labelSelector:
                      matchLabels: { app.kubernetes.io/name: quarry, app.kubernetes.io/component: datanode }
            containers:
              - name: vllm
                env:
                  # The first copy of each value goes to the data node on this machine.
                  - { name: QUARRY_PLACEMENT, value: host }
                volumeMounts:
                  # Mount the folder, because a restarted node makes a new socket.
                  - { name: local-path, mountPath: /run/quarry-local, readOnly: true }
            volumes:
              - name: local-path
                hostPath:
                  path: /run/quarry-local/quarry # ends with Quarry's namespace
                  type: DirectoryOrCreate
