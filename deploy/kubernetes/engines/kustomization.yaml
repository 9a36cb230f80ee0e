# Lets overlays build on the example for vLLM, as ../overlays/local-engines does.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [vllm.yaml]
