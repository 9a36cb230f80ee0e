# The example with a disk tier on each data node; see docs/operate/disk-tier.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../example]
components: [../../disk-tier]
