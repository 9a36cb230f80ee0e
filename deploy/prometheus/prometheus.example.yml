# Example scrape configuration. The rules and the dashboard depend on the job names and the `cluster` label.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: quarry-meta
    static_configs:
      - targets: [meta-1.example:7401, meta-2.example:7401, meta-3.example:7401]
        labels: { cluster: example }
  - job_name: quarry-datanode
    static_configs:
      - targets: [data-101.example:7501, data-102.example:7501]
        labels: { cluster: example }

# In Kubernetes, instead of static_configs (deploy/kubernetes calls the admin ports "admin"):
#
#   - job_name: quarry-meta
#     kubernetes_sd_configs: [{ role: pod }]
#     relabel_configs:
#       - { source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], regex: meta, action: keep }
#       - { source_labels: [__meta_kubernetes_pod_container_port_name], regex: admin, action: keep }
#       - { source_labels: [__meta_kubernetes_namespace], target_label: cluster }
